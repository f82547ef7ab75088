"""Reading the files that a command line names."""

from __future__ import annotations

import select
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from raftctl.errors import UsageError, naming_file

MAX_STREAM_BYTES = 64 * 1024 * 1024
"""The limit for pipes and devices: ``/dev/zero`` has no end, and would fill the memory."""

_PIECE_BYTES = 1024 * 1024


def read_file(path: Path) -> bytes:
    """Return the contents of a file or a pipe.

    Raises:
        UsageError: it is not a regular file, and has more than `MAX_STREAM_BYTES`.
        OSError: it cannot be read; the error names the file.
    """
    with naming_file(path):
        if path.is_file():
            return path.read_bytes()
        with path.open("rb") as stream:
            return _read_some(stream, str(path))


def read_stdin() -> bytes:
    """Return the contents of standard input. Raises the same errors as `read_file`."""
    return _read_some(sys.stdin.buffer, "standard input")


def pieces(stream: BinaryIO) -> Iterator[bytes]:
    """Yield the contents of a stream until its end. Nothing may have been read from it before."""
    # Without Python's buffer, which cannot tell the end of a non-blocking pipe from a pause of its writer.
    file = getattr(stream, "raw", stream)
    while (piece := file.read(_PIECE_BYTES)) != b"":
        if piece is None:  # another program has made the pipe non-blocking, and it is empty
            select.select([file], [], [])
        else:
            yield piece


def beginning(source: Iterator[bytes], size_bytes: int) -> bytes:
    """Join pieces until there are more than `size_bytes` bytes, or until their end."""
    found = bytearray()
    while len(found) <= size_bytes and (piece := next(source, b"")):
        found += piece
    return bytes(found)


def _read_some(stream: BinaryIO, name: str) -> bytes:
    found = beginning(pieces(stream), MAX_STREAM_BYTES)
    if len(found) > MAX_STREAM_BYTES:
        raise UsageError(f"{name} has more than {MAX_STREAM_BYTES >> 20} MiB", "write it to a file first")
    return found
