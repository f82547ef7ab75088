"""``raftctl record`` and ``raftctl replay``: save the dashboard feed to a file and play it back."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from raftctl.base.durations import parse_duration_ms
from raftctl.base.text import sanitize
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import capture_signals
from raftctl.client.async_client import AsyncClient
from raftctl.commands.dashboard.http_server import OpenOption, PortOption, require_web_extra, serve_app
from raftctl.dashboard.feed import Feed
from raftctl.dashboard.recording import read_messages, write_messages
from raftctl.dashboard.standalone import build_replay_html
from raftctl.errors import UsageError, attach_filename
from raftd.base.durability import sync_in_place

app = CommandGroup()

LINGER_S = 1.0
"""How long recording continues after Ctrl-C, since messages lag behind the events they report."""


@app.command()
async def record(
    options: GlobalOptions,
    client: AsyncClient,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="File to create (gzip-compressed).")],
    for_: Annotated[
        str | None, typer.Option("--for", metavar="TIME", help="Stop after this long, e.g. 10m.")
    ] = None,
) -> None:
    """Record the dashboard to a file until Ctrl-C.

    The recording starts with all retained tasks. It is playable at any time, even if this command is killed.

    It includes task names, arguments, failure reasons and node names, but no environment variables, output or results.
    The file is readable only by you; review it before sharing.

    Examples:
      raftctl record monday.gz
      raftctl record monday.gz --for 10m
    """
    duration_s = None if for_ is None else parse_duration_ms(for_) / 1000
    await client.admin.members()  # fail fast on a wrong cluster or token
    with capture_signals() as signals, attach_filename(file), _create_private(file) as stream:
        output.notify(options, f"Recording to {sanitize(str(file))}. Press Ctrl-C to stop.")
        feed = Feed(client, client.heading or client.title)
        writer = asyncio.create_task(write_messages(feed.messages(), stream))
        interrupt = asyncio.create_task(signals.get())
        await asyncio.wait({writer, interrupt}, timeout=duration_s, return_when=asyncio.FIRST_COMPLETED)
        interrupt.cancel()
        await asyncio.wait({writer}, timeout=LINGER_S)
        writer.cancel()
        await asyncio.wait({writer})
        if not writer.cancelled():
            writer.result()  # re-raise the error that stopped the writer
        size_bytes = stream.tell()
    _report_saved(options, file, size_bytes)


def _report_saved(options: GlobalOptions, path: Path, size_bytes: int) -> None:
    value = {"file": str(path), "size_bytes": size_bytes}
    output.emit(options, value, [str(path)], lambda: f"saved {sanitize(str(path))} ({size_bytes} bytes)")


@contextmanager
def _create_private(path: Path) -> Iterator[BinaryIO]:
    """Create an owner-only file, and sync it on exit. Fails if it exists, to protect earlier recordings."""
    with open(path, "xb", opener=partial(os.open, mode=0o600)) as stream:
        yield stream
        stream.flush()
        sync_in_place(stream.fileno(), path)


@app.command()
async def replay(
    options: GlobalOptions,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="Recording to play.")],
    port: PortOption = None,
    open_: OpenOption = False,
    html: Annotated[
        Path | None, typer.Option(metavar="OUT.html", help="Export to a new standalone HTML file.")
    ] = None,
) -> None:
    """Replay a dashboard recording, without a cluster.

    --html exports a single file that works offline, e.g. for a bug report or a lecture. It embeds the whole recording;
    see `raftctl record --help` for what that reveals.

    Examples:
      raftctl replay monday.gz --open
      raftctl replay monday.gz --html monday.html
    """
    messages = read_messages(file, lambda warning: output.notify(options, sanitize(warning)))
    if html is not None:
        if open_ or port is not None:
            raise UsageError("--html cannot be used with --open or --port")
        document = build_replay_html(messages)
        with attach_filename(html), _create_private(html) as stream:
            size_bytes = stream.write(document.encode())
        _report_saved(options, html, size_bytes)
        return
    require_web_extra()
    from raftctl.dashboard.server import create_replay_app  # requires the web extra

    make_app = partial(create_replay_app, build_replay_html(messages))
    await serve_app(options, port, make_app, token_prefix="/page/", open_browser=open_)
