"""Reading the files that a command line names."""

from __future__ import annotations

import select
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from raftctl.cli import interrupts
from raftctl.errors import CliError, UsageError, attach_filename
from raftd.errors import ExitCode

MAX_STREAM_BYTES = 64 * 1024 * 1024
"""The limit for pipes and devices: ``/dev/zero`` has no end, and would fill the memory."""

MIN_FREE_BYTES = 1 << 30
"""Copies of streams leave this much of the disk for other programs."""

_CHUNK_BYTES = 1024 * 1024


def read_file(path: Path, timeout_s: float | None = None, *, max_bytes: int | None = None) -> bytes:
    """Return the contents of a file or a pipe.

    Raises:
        UsageError: a regular file has more than `max_bytes`, or another one more than `MAX_STREAM_BYTES`.
        CliError: it is not a regular file, and has not ended within `timeout_s`.
        OSError: it cannot be read; the error names the file.
    """
    with attach_filename(path), interrupts.interruptible():  # opening a named pipe blocks
        if path.is_file():
            if max_bytes is not None and path.stat().st_size > max_bytes:
                raise UsageError(f"{path} has more than {max_bytes >> 20} MiB")
            return path.read_bytes()
        with path.open("rb") as stream:
            return _read_bounded(stream, str(path), timeout_s)


def read_stdin(timeout_s: float | None = None) -> bytes:
    """Return the contents of standard input. Raises the same errors as `read_file`."""
    return _read_bounded(sys.stdin.buffer, "standard input", timeout_s)


def iter_chunks(stream: BinaryIO, timeout_s: float | None = None) -> Iterator[bytes]:
    """Yield the contents of a stream until its end. Nothing may have been read from it before.

    Raises:
        CliError: it is a pipe, a socket or a terminal, and has not ended within `timeout_s`.
    """
    # Without Python's buffer, which cannot tell the end of a non-blocking pipe from a pause of its writer.
    file = getattr(stream, "raw", stream)
    started_s = time.monotonic()
    while True:
        with interrupts.interruptible():
            if timeout_s is not None and not file.seekable():
                remaining_s = started_s + timeout_s - time.monotonic()
                if remaining_s <= 0 or not select.select([file], [], [], remaining_s)[0]:
                    raise CliError(
                        f"timed out after {timeout_s:g} s: the input has not ended, so nothing was submitted",
                        "a longer --timeout; or, if the program needs no input: </dev/null",
                        ExitCode.WAIT_TIMED_OUT,
                    )
            chunk = file.read(_CHUNK_BYTES)
            if chunk is None and timeout_s is None:  # another program has made the pipe non-blocking
                select.select([file], [], [])
        if chunk == b"":
            return
        if chunk is not None:
            yield chunk


def read_prefix(chunks: Iterator[bytes], size_bytes: int) -> bytes:
    """Join pieces until there are more than `size_bytes` bytes, or until their end."""
    data = bytearray()
    while len(data) <= size_bytes and (chunk := next(chunks, b"")):
        data += chunk
    return bytes(data)


def _read_bounded(stream: BinaryIO, name: str, timeout_s: float | None) -> bytes:
    data = read_prefix(iter_chunks(stream, timeout_s), MAX_STREAM_BYTES)
    if len(data) > MAX_STREAM_BYTES:
        raise UsageError(f"{name} has more than {MAX_STREAM_BYTES >> 20} MiB", "write it to a file first")
    return data
