"""Interruptible, size-limited reads of input files and stdin."""

from __future__ import annotations

import select
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from raftctl.base.failures import attach_filename
from raftctl.cli import interrupts
from raftctl.errors import CliError, UsageError
from raftd.base.paths import is_file
from raftd.base.text_files import SAVE_AS_UTF8, decode_text
from raftd.errors import ExitCode

MAX_STREAM_BYTES = 64 * 1024 * 1024
"""The size limit for pipes and devices, so that an endless one such as ``/dev/zero`` cannot exhaust memory."""

MIN_FREE_BYTES = 1 << 30
"""The disk space to leave free when spooling a stream."""

_CHUNK_BYTES = 1024 * 1024


class InputTooLarge(UsageError):
    """An input exceeds the caller's limit."""


def read_file(path: Path, timeout_s: float | None = None, *, max_bytes: int | None = None) -> bytes:
    """Read a regular file, pipe or device.

    Raises:
        InputTooLarge: it exceeds `max_bytes`.
        UsageError: a stream exceeds `MAX_STREAM_BYTES`.
        CliError: a stream did not reach EOF within `timeout_s`.
        OSError: the read failed. The error includes the file name.
    """
    with attach_filename(path), interrupts.interruptible():  # opening a named pipe blocks
        if is_file(path):
            if max_bytes is not None and path.stat().st_size > max_bytes:
                raise InputTooLarge(f"{path} exceeds {max_bytes >> 20} MiB")
            return path.read_bytes()
        with path.open("rb") as stream:
            return _read_bounded(stream, str(path), timeout_s, max_bytes)


def iter_chunks(stream: BinaryIO, timeout_s: float | None = None) -> Iterator[bytes]:
    """Yield chunks from a previously unread stream until EOF.

    Raises:
        CliError: a pipe, socket or terminal did not reach EOF within `timeout_s`.
    """
    # Bypass buffering, which cannot distinguish EOF from an empty non-blocking pipe.
    file = getattr(stream, "raw", stream)
    started_s = time.monotonic()
    while True:
        with interrupts.interruptible():
            if timeout_s is not None and not file.seekable():
                remaining_s = started_s + timeout_s - time.monotonic()
                if remaining_s <= 0 or not select.select([file], [], [], remaining_s)[0]:
                    raise CliError(
                        f"timed out after {timeout_s:g} s waiting for end of input; nothing was submitted",
                        "a longer --timeout, or </dev/null if the program needs no input",
                        ExitCode.WAIT_TIMED_OUT,
                    )
            chunk = file.read(_CHUNK_BYTES)
            if chunk is None and timeout_s is None:  # another process set O_NONBLOCK on the pipe
                select.select([file], [], [])
        if chunk == b"":
            return
        if chunk is not None:
            yield chunk


def read_prefix(chunks: Iterator[bytes], size_bytes: int) -> bytes:
    """Concatenate chunks until the total exceeds `size_bytes` or the iterator is exhausted."""
    data = bytearray()
    while len(data) <= size_bytes and (chunk := next(chunks, b"")):
        data += chunk
    return bytes(data)


def _read_bounded(stream: BinaryIO, name: str, timeout_s: float | None, max_bytes: int | None) -> bytes:
    data = read_prefix(iter_chunks(stream, timeout_s), min(max_bytes or MAX_STREAM_BYTES, MAX_STREAM_BYTES))
    if max_bytes is not None and len(data) > max_bytes:
        raise InputTooLarge(f"{name} exceeds {max_bytes >> 20} MiB")
    if len(data) > MAX_STREAM_BYTES:
        raise UsageError(f"{name} exceeds {MAX_STREAM_BYTES >> 20} MiB", "write it to a file first")
    return data


def read_input(path: str, timeout_s: float | None = None, *, max_bytes: int | None = None) -> bytes:
    """Return the contents of a file, or of standard input for ``-``. Raises like `read_file`."""
    if path == "-":
        return _read_bounded(sys.stdin.buffer, name_input(path), timeout_s, max_bytes)
    return read_file(Path(path), timeout_s, max_bytes=max_bytes)


def name_input(path: str) -> str:
    """Return what messages call the argument of `read_input`."""
    return "standard input" if path == "-" else path


def decode_input(data: bytes, name: str) -> str:
    """Call `decode_text`. Raises UsageError if the input is corrupt."""
    try:
        return decode_text(data)
    except ValueError as error:
        raise UsageError(f"{name} is corrupt: {error}", SAVE_AS_UTF8) from None
