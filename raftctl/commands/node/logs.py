"""``raftctl node logs``: print or follow a node's log file."""

import asyncio
import os
from collections import deque
from contextlib import closing
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from raftctl.api.task_client import TaskClient
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import show_log
from raftctl.commands.node.names import Node, resolve_local_node
from raftctl.discovery.cluster_files import ClusterDirectory

FOLLOW_POLL_S = 0.1

app = CommandGroup()


@app.command()
async def logs(
    options: GlobalOptions,
    client: TaskClient,
    node: Node,
    follow: Annotated[bool, typer.Option("-f", "--follow", help="Stream new lines until Ctrl-C.")] = False,
    lines: Annotated[
        int | None, typer.Option("-n", "--tail", metavar="N", min=0, help="Print only the last N lines.")
    ] = None,
) -> None:
    """Print the log file of a node.

    The output of a task is printed by `raftctl logs TASK`.

    Examples:
      raftctl node logs n1
      raftctl node logs leader -n 100
    """
    directory = ClusterDirectory(options.cluster_name())
    record = directory.require()
    name = await resolve_local_node(options, client, record, node)
    if record.uses_ssh:
        from raftctl.cluster.hosts import SshBackend  # slow to import

        with closing(SshBackend(directory, record, lambda _: None)) as hosts:
            await hosts.print_log(name, lines, show_log, follow=follow)
        return
    position = print_log(directory.log(name), lines)
    if follow:
        await follow_log(directory.log(name), position)
    else:
        print_log(directory.stderr(name), lines)


def print_log(path: Path, lines: int | None) -> int:
    """Print the last `lines` lines of a log (None for all), and return its size in bytes."""
    try:
        text = path.read_bytes()
    except FileNotFoundError:
        return 0
    tail = deque(text.splitlines(keepends=True), maxlen=lines)
    show_log(b"".join(tail).decode("utf-8", errors="replace"))
    return len(text)


async def follow_log(path: Path, position: int) -> None:
    """Follow a log from byte `position` until cancelled, reopening it after rotation."""
    while True:
        try:
            with path.open("rb") as file:
                file.seek(position)
                while _is_same_file(path, file):
                    await asyncio.sleep(FOLLOW_POLL_S)
                    show_log(file.read().decode("utf-8", errors="replace"))
                show_log(file.read().decode("utf-8", errors="replace"))
        except FileNotFoundError:
            await asyncio.sleep(FOLLOW_POLL_S)
        position = 0


def _is_same_file(path: Path, file: BinaryIO) -> bool:
    """Return whether `path` still refers to the open file, which log rotation renames."""
    try:
        return path.stat().st_ino == os.fstat(file.fileno()).st_ino
    except FileNotFoundError:
        return False
