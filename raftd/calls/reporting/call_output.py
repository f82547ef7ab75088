r"""The encoding of log records and diagnostics in a call's stderr.

They travel in band, so they are as live as printed text and stay in order with it. The caller passes records to its
handlers and skips diagnostics; every other reader shows both as `plain_text`.

A message is JSON, split into *marked lines* in the style of RFC 7464::

    \x1eraftd WRITER INDEX/COUNT FRAGMENT\x1f\n

A line fits in one atomic pipe write, so threads and forked children can interleave lines but not corrupt them. WRITER
is the thread id. JSON escapes control characters, so a fragment has no delimiter. Anything else is ordinary output.

As part of the result, output would arrive late, and put printed secrets into backups.
"""

from __future__ import annotations

import _thread
import json
import os
import re
import select
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Protocol, TypeAlias

import msgspec

KIND = "python"
"""The only task kind whose stderr has marked lines."""

MARK = b"\x1eraftd "
MAX_LINE_BYTES = 4096
MAX_BUFFERED_BYTES = 16 * 1024 * 1024
"""Bounds a decoder's memory for incomplete messages."""

_FRAGMENT_BYTES = min(select.PIPE_BUF, MAX_LINE_BYTES) - 64  # the rest is for the header and delimiters
_LINE_END = re.compile(rb"([^\x00-\x1f]*)\x1f\n")
_HEADER = re.compile(MARK + rb"(\d{1,20}) (\d{1,9})/(\d{1,9}) ")
_LINE = re.compile(_HEADER.pattern + _LINE_END.pattern)


class Diagnostic(msgspec.Struct, array_like=True, tag="diagnostic"):
    """Text that the caller skips, because it gets the same information as an exception or a warning."""

    text: str


class Record(msgspec.Struct, array_like=True, tag="record"):
    """A ``logging.LogRecord``. It is an array because records count against the output limit.

    Attributes:
        extra: all other attributes that cannot be derived from these.
    """

    name: str
    levelno: int
    levelname: str
    message: str
    pathname: str
    lineno: int | None
    function: str | None
    created: float
    process: int | None
    process_name: str | None
    thread: int | None
    thread_name: str | None
    exc_text: str | None
    stack_info: str | None
    extra: dict[str, Any]

    @property
    def text(self) -> str:
        """The record in ``logging.BASIC_FORMAT``."""
        parts = f"{self.levelname}:{self.name}:{self.message}", self.exc_text, self.stack_info
        return "".join(f"{part}\n" for part in parts if part)


Message: TypeAlias = Diagnostic | Record


def encode(message: Message) -> list[bytes]:
    """Return a message's marked lines. Values that are not JSON types become strings."""
    # Unlike msgspec, the standard library preserves NaN and lone surrogates.
    fields = message.__struct_config__.tag, *msgspec.structs.astuple(message)
    data = json.dumps(fields, default=str, skipkeys=True, separators=(",", ":")).encode()
    fragments = [data[start : start + _FRAGMENT_BYTES] for start in range(0, len(data), _FRAGMENT_BYTES)]
    return [
        b"%s%d %d/%d %s\x1f\n" % (MARK, _thread.get_native_id(), index, len(fragments), fragment)
        for index, fragment in enumerate(fragments, 1)
    ]


class Pipe(Protocol):
    """A descriptor that task code may have closed."""

    fd: int

    @property
    def intact(self) -> bool:
        """Whether `fd` still refers to the pipe."""


class _Writer:
    """Writes messages to the task's stderr.

    Attributes:
        pipe: the interpreter's own descriptor for stderr. A call may redirect descriptor 2 to where nothing decodes it.
    """

    pipe: Pipe | None = None

    def write(self, message: Message) -> None:
        """Write a message, as plain text if there is no pipe. A stderr that the call has broken is not an error."""
        if self.pipe is None or not self.pipe.intact:
            with suppress(ValueError, OSError):
                print(message.text, end="", file=sys.stderr)
            return
        with suppress(ValueError, OSError):
            print(end="", file=sys.__stderr__, flush=True)  # an unfinished line comes first
        os.set_blocking(self.pipe.fd, True)  # a subprocess may have changed this
        for line in encode(message):
            os.write(self.pipe.fd, line)


WRITER = _Writer()


class Decoder:
    """Incrementally splits one attempt's stderr into ordinary output and messages."""

    def __init__(self) -> None:
        self._partial_line = b""  # may turn out to be a marked line
        self._incomplete: dict[bytes, tuple[int, bytearray]] = {}  # writer -> (last index, JSON so far)
        self._buffered_bytes = 0
        self._is_after_gap = False

    def feed(self, data: bytes) -> list[bytes | Message]:
        """Decode the next chunk."""
        data = self._partial_line + data
        position = 0
        if self._is_after_gap and (torn_line := _LINE_END.match(data)):
            position = torn_line.end()
        self._is_after_gap = False
        items: list[bytes | Message] = []
        for line in _LINE.finditer(data, position):
            items += data[position : line.start()], self._add_line(line)
            position = line.end()
        text, self._partial_line = _split_partial_line(data[position:])
        return [item for item in (*items, text) if item]

    def flush(self) -> list[bytes | Message]:
        """Handle a gap or the end of the stream: drop torn messages, and return the ordinary output held back."""
        text, self._partial_line = self._partial_line, b""
        self._incomplete.clear()
        self._buffered_bytes = 0
        self._is_after_gap = True
        return [text] if text and not _HEADER.match(text) else []

    def _add_line(self, line: re.Match[bytes]) -> bytes | Message:
        """Return the message that this line completes, if any. Invalid JSON makes the line ordinary output."""
        writer, index, count = line[1], int(line[2]), int(line[3])
        if count == 1:  # a signal handler can log between another message's lines
            return _parse(line[4]) or line[0]
        last_index, data = self._incomplete.pop(writer, (0, bytearray()))
        self._buffered_bytes -= len(data)
        if index == 1:
            data.clear()
        elif index != last_index + 1:
            return b""  # the message began in a gap
        data += line[4]
        if index == count:
            return _parse(data) or bytes(data)
        if self._buffered_bytes + len(data) > MAX_BUFFERED_BYTES:
            return b"raftd: skipped an oversized log record\n"
        self._incomplete[writer] = index, data
        self._buffered_bytes += len(data)
        return b""


def _parse(data: bytes | bytearray) -> Message | None:
    try:
        message: Message = msgspec.convert(json.loads(data), Message)
    except (ValueError, RecursionError):
        return None
    return message


def _split_partial_line(data: bytes) -> tuple[bytes, bytes]:
    """Split off the suffix that further data could turn into a marked line."""
    start = data.rfind(MARK[:1], -MAX_LINE_BYTES)
    suffix = data[start:]
    if start >= 0 and MARK.startswith(suffix[: len(MARK)]) and b"\n" not in suffix:
        return data[:start], suffix
    return data, b""


def plain_text(items: Iterable[bytes | Message]) -> bytes:
    """Render decoded stderr as text."""
    return b"".join(
        item if isinstance(item, bytes) else item.text.encode(errors="backslashreplace") for item in items
    )
