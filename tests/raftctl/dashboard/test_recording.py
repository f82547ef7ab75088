"""Recordings of a cluster. tests/e2e/test_dashboard.py plays one in a browser."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
from base64 import b64decode
from collections.abc import AsyncGenerator, Awaitable, Iterable
from pathlib import Path
from typing import Any

import pytest

from raftctl.dashboard.recording import read_messages, write_messages
from raftctl.dashboard.server import create_replay_app
from raftctl.dashboard.standalone import MODULE_OVERRIDES, STATIC_DIR, build_replay_html, bundle_modules
from raftctl.errors import CliError
from tests.raftctl.dashboard.fake_browser import HOST, PORT, TOKEN, Browser
from tests.raftctl.dashboard.fake_page import FakePage, open_feed, submit
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.support.waiting import eventually

TIMEOUT_S = 30.0


async def stream_messages(lines: Iterable[bytes]) -> AsyncGenerator[bytes, None]:
    """Yield recorded messages as a server sends them."""
    for line in lines:
        yield line


async def replay(path: Path) -> FakePage:
    """Return a page that has consumed a whole recording."""
    page = FakePage(stream_messages(read_messages(path)))
    with pytest.raises(StopAsyncIteration):
        await page.read_until(lambda: False, "the end of the recording")
    return page


def displayed_state(page: FakePage) -> dict[str, Any]:
    """Return the displayed state, without details of how it was delivered."""
    return {name: value for name, value in vars(page).items() if name not in ("_messages", "starts")}


@pytest.mark.cluster(2)
async def test_a_recording_has_the_same_tasks_elections_and_state(
    cluster: ThreadedCluster, tmp_path: Path
) -> None:
    path = tmp_path / "run.gz"
    async with open_feed(cluster) as (feed, open_page):
        live = open_page()
        await live.wait_for_snapshots(2)
        with path.open("wb") as file:
            recording = asyncio.create_task(write_messages(feed.messages(), file))
            for task_id in submit(cluster, 3):
                cluster.end(task_id)
            cluster.lead("n2")
            await live.read_until(
                lambda: bool(
                    len(live.finished) == 3 and live.raft and live.state and live.state["leader"] == "n2"
                ),
                "the last change",
            )

            async def is_same() -> bool:
                return displayed_state(await replay(path)) == displayed_state(
                    live
                )  # the file can be read while it is written

            def is_recorded() -> bool | Awaitable[bool]:
                return is_same()

            # More messages can follow, such as the logs after the election. The live page must get them, too.
            reading = asyncio.create_task(live.read_until(lambda: False, "the end of the test"))
            await eventually(is_recorded, TIMEOUT_S, "the same tasks, elections and state")
            recording.cancel()
            reading.cancel()
            await asyncio.wait({recording, reading})
        assert gzip.decompress(path.read_bytes()) == b"".join(read_messages(path))


async def test_a_recording_that_ends_anywhere_can_be_read(tmp_path: Path) -> None:
    """If `raftctl record` is killed, the file ends in the middle of a message."""
    messages = [
        json.dumps({"type": "everything" if not one else "state", "now": one}).encode() + b"\n"
        for one in range(9)
    ]
    path, ends = tmp_path / "run.gz", []

    async def sent() -> AsyncGenerator[bytes, None]:
        for message in messages:
            yield message
            ends.append(path.stat().st_size)  # this message has been written

    with path.open("wb", buffering=0) as file:
        await write_messages(sent(), file)
    data = path.read_bytes()
    for size in range(ends[0], len(data)):
        path.write_bytes(data[:size])
        found = list(read_messages(path))
        assert found == messages[: len(found)]
        assert len(found) >= sum(end <= size for end in ends)


def test_recording_from_before_1_0_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "old.gz"
    path.write_bytes(gzip.compress(b'{"type": "everything", "now": 1, "columns": ["started", "ended"]}\n'))
    with pytest.raises(CliError, match=r"0\.5\.0"):
        list(read_messages(path))


def test_the_page_of_a_recording_is_one_file_without_requests() -> None:
    text = "</script><script>alert(1)</script>"
    message = json.dumps({"type": "everything", "strings": [text]}).encode() + b"\n"
    page = build_replay_html([message])
    assert text not in page
    embedded = re.findall(r'id="recording">([^<]*)</script>', page)
    assert [gzip.decompress(b64decode(one)) for one in embedded] == [message]
    assert re.findall(r'(?:src|href)="(?!data:)[^"]*"', page) == []
    assert "default-src 'none'; script-src 'sha256-" in page


def test_a_recording_replaces_every_name_of_the_connection() -> None:
    """Otherwise a part of the page would find `undefined` in the page of a recording."""
    [(live, recorded)] = MODULE_OVERRIDES.items()
    exported = re.compile(r"^export (?:async )?(?:function\*?|const) (\w+)", re.MULTILINE)
    names = [sorted(exported.findall((STATIC_DIR / name).read_text())) for name in (live, recorded)]
    assert names[0] == names[1]
    assert "fetch(" not in bundle_modules("main.js")


async def test_only_the_address_with_the_token_shows_a_recording() -> None:
    browser = Browser(create_replay_app("<p>Recording</p>", PORT, TOKEN))
    page = await browser.get(f"/page/{TOKEN}", {"host": HOST})
    assert (page.status, page.body) == (200, b"<p>Recording</p>")
    assert page.headers["content-security-policy"] == "frame-ancestors 'none'"
    assert (await browser.get(f"/page/{TOKEN}", {"host": "evil.example"})).status == 403
    for path in ("/", "/page/", "/page/wrong"):
        assert (await browser.get(path, {"host": HOST})).status == 404
