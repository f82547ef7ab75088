"""Prints the log files of nodes, for ``raftctl node logs``."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from raftctl.cli.output import show_log

FOLLOW_POLL_S = 0.1


def print_log(path: Path, lines: int) -> int:
    """Print the last `lines` of a log file; 0 prints all lines. Return the size of the file in bytes."""
    try:
        text = path.read_bytes()
    except FileNotFoundError:
        return 0
    shown = text.splitlines(keepends=True)[-lines:] if lines else [text]
    show_log(b"".join(shown).decode("utf-8", errors="replace"))
    return len(text)


def follow_log(path: Path, position: int, pause: Callable[[], None]) -> Iterator[str]:
    """Yield what is appended to a log file after `position`. Continue with the new file after a rotation.

    Args:
        pause: called if there is nothing new.
    """
    while True:
        try:
            with open(path, "rb") as file:
                inode = os.fstat(file.fileno()).st_ino
                file.seek(position)
                while path.exists() and path.stat().st_ino == inode:
                    chunk = file.read()
                    if chunk:
                        yield chunk.decode("utf-8", errors="replace")
                    else:
                        pause()
                yield file.read().decode("utf-8", errors="replace")
        except FileNotFoundError:
            pause()
        position = 0
