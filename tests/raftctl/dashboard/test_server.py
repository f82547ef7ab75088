"""Which requests the server of the pages answers, and what pages can do. Without a network or a browser."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import grpc
import pytest
from starlette.types import ASGIApp, Message

from raftctl.client.async_client import AsyncClient
from raftctl.dashboard.one_file import PAGE
from raftctl.dashboard.server import Dashboard
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.conftest import with_client
from tests.raftctl.harness.cluster import Cluster
from tests.raftctl.harness.faults import Failure

PORT = 8420
HOST = f"127.0.0.1:{PORT}"
TOKEN = "secret"
OWN = {"host": HOST, "origin": f"http://{HOST}", "x-raftctl-token": TOKEN}
"""The headers of a request from a page of this server."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The answer to a request."""

    status: int
    headers: dict[str, str]
    body: bytes


class Browser:
    """Sends requests to an application, as a server does."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def get(self, path: str, headers: dict[str, str] = OWN) -> Answer:
        """Send a GET request."""
        return await self._ask("GET", path, headers, b"")

    async def post(self, path: str, value: Any = None, headers: dict[str, str] = OWN) -> Answer:
        """Send a POST request with a value as JSON, or with these bytes."""
        return await self._ask(
            "POST", path, headers, value if isinstance(value, bytes) else json.dumps(value).encode()
        )

    async def _ask(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Answer:
        sent: list[Message] = []
        unread = [body]

        async def receive() -> Message:
            while not unread:
                await asyncio.Future()  # the browser stays connected
            return {"type": "http.request", "body": unread.pop()}

        async def send(message: Message) -> None:
            sent.append(message)

        scope = {
            "type": "http", "method": method, "path": path, "query_string": b"", "root_path": "",
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
        }  # fmt: skip
        await self._app(scope, receive, send)
        answered = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
        return Answer(sent[0]["status"], answered, b"".join(one.get("body", b"") for one in sent[1:]))


def with_browser(cluster: Cluster, use: Callable[[Browser, list[str]], Awaitable[None]]) -> None:
    """Run `use` with a browser, and with the list of nodes that it has killed."""

    async def main(client: AsyncClient) -> None:
        killed: list[str] = []

        async def kill(name: str) -> None:
            killed.append(name)

        await use(Browser(Dashboard(client, "farm", {"kill": kill}).app(PORT, TOKEN)), killed)

    with_client(cluster, main)


@pytest.mark.parametrize(
    "headers",
    [
        {"host": "evil.example"},
        {"host": f"evil.example:{PORT}"},
        {"host": f"127.0.0.1:{PORT + 1}"},
        {"origin": "http://evil.example"},
        {"origin": f"http://localhost:{PORT}"},
        {"origin": "null"},
        {"x-raftctl-token": ""},
        {"x-raftctl-token": "wrong"},
    ],
    ids=str,
)
def test_requests_of_others_get_403(cluster: Cluster, headers: dict[str, str]) -> None:
    async def use(browser: Browser, killed: list[str]) -> None:
        for answer in (
            await browser.get("/messages", OWN | headers),
            await browser.get("/tasks/t1", OWN | headers),
            await browser.post("/nodes/n1/kill", headers=OWN | headers),
        ):
            assert answer.status == 403
        assert killed == []
        assert (await browser.post("/nodes/n1/kill")).status == 200
        assert killed == ["n1"]

    with_browser(cluster, use)


def test_the_files_of_the_page_need_no_token_but_the_right_host(cluster: Cluster) -> None:
    async def use(browser: Browser, _: list[str]) -> None:
        for path in ("/", *(f"/page/{file.name}" for file in PAGE.iterdir())):
            answer = await browser.get(path, {"host": HOST})
            assert answer.status == 200
            assert "default-src 'none'" in answer.headers["content-security-policy"]
            assert answer.headers["cache-control"] == "no-cache", "an upgrade would mix old and new scripts"
            assert (await browser.get(path, {"host": "evil.example"})).status == 403

    with_browser(cluster, use)


def test_pages_cancel_and_retry_work(cluster: Cluster) -> None:
    cluster.submit(count=3)
    cluster.end("t3", pb.TASK_STATE_FAILED, reason="exit code 3")

    async def use(browser: Browser, _: list[str]) -> None:
        answer = await browser.post("/cancel", ["t1", "t2"])
        assert json.loads(answer.body) == {"count": 2}
        assert cluster.tasks["t2"].state == pb.TASK_STATE_CANCELLED
        assert (await browser.post("/retry", ["t3"])).status == 200
        assert cluster.tasks["t4"].kind == "noop"
        shown = json.loads((await browser.get("/tasks/t3")).body)
        assert (shown["state"], shown["reason"]) == ("failed", "exit code 3")

    with_browser(cluster, use)


def test_a_refused_retry_does_not_stop_the_others(cluster: Cluster) -> None:
    cluster.submit(count=3)
    for task_id in ("t1", "t3"):
        cluster.end(task_id, pb.TASK_STATE_FAILED, reason="exit code 3")

    async def use(browser: Browser, _: list[str]) -> None:
        answer = await browser.post("/retry", ["t1", "t2", "t99", "t3"])
        assert (answer.status, "t2 " in json.loads(answer.body)["message"]) == (400, True)
        assert list(cluster.tasks) == ["t1", "t2", "t3", "t4", "t5"]

    with_browser(cluster, use)


def test_output_that_cannot_be_read_ends_with_the_reason(cluster: Cluster) -> None:
    cluster.submit()
    cluster.write("t1", b"epoch 1")
    cluster.refuse(
        "Logs", Failure("not_found", "n2 has lost it", grpc.StatusCode.NOT_FOUND, after_messages=1)
    )

    async def use(browser: Browser, _: list[str]) -> None:
        answer = await browser.get("/tasks/t1/output")
        assert answer.status == 200
        assert answer.body == b"epoch 1\n[the rest cannot be read: n2 has lost it]\n"

    with_browser(cluster, use)


def test_pages_show_why_a_request_has_failed(cluster: Cluster) -> None:
    async def use(browser: Browser, _: list[str]) -> None:
        for answer, words in (
            (await browser.get("/tasks/t99"), "t99"),
            (await browser.post("/cancel", ["t99"]), "t99"),
            (await browser.post("/cancel", {"all": True}), "list of ids"),
            (await browser.post("/nodes/n1/explode"), "explode"),
        ):
            assert answer.status == 400
            assert words in json.loads(answer.body)["message"]

    with_browser(cluster, use)
