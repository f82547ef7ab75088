"""Replays a call's forwarded output in this process. ``raftd.tasks.call_output`` is the node side."""

from __future__ import annotations

import contextlib
import io
import json
import logging
import sys
import zlib
from collections.abc import Callable, Sequence
from typing import TextIO

from raftd.tasks import call_output

log = logging.getLogger(__name__)  # warnings go to stderr by default

display_guards: list[Callable[[], contextlib.AbstractContextManager[None]]] = []
"""Each hides a progress bar while output is written."""


def replay(task_id: str, result: bytes) -> bytes:
    """Write a result's output and handle its log records. Return the rest of it. This blocks and runs user code."""
    output, result = call_output.split(result)
    stdout, stderr = output.streams
    # A closed stream or a broken handler must not fail the call. The output is still in `raftctl logs`.
    best_effort = contextlib.suppress(Exception, SystemExit)
    with best_effort, contextlib.ExitStack() as stack:
        for guard in tuple(display_guards):
            stack.enter_context(guard())
        omitted_bytes = 0
        for stream, (data, size) in (sys.stdout, stdout), (sys.stderr, _skip_echoes(*stderr, output.echoes)):
            omitted_bytes += size - len(data)
            with best_effort:
                _write(stream, data, is_truncated=size > len(data))
        for fields in output.records.splitlines():
            record = logging.makeLogRecord(json.loads(fields))
            if (logger := logging.getLogger(record.name)).isEnabledFor(record.levelno):
                with best_effort:
                    logger.handle(record)
        if omitted_bytes:
            log.warning("note: %d bytes of output omitted; try: raftctl logs %s", omitted_bytes, task_id)
    return result


def _skip_echoes(data: bytes, size: int, echoes: Sequence[tuple[bytes, int, int]]) -> tuple[bytes, int]:
    """Remove echoes from the first bytes of a stream of `size` bytes. Return the remaining bytes and size."""
    for prefix, length, checksum in echoes:
        start = data.find(prefix)
        # The call may have printed a traceback with the same prefix. A truncated echo cannot be verified.
        while 0 <= start <= len(data) - length and zlib.crc32(data[start : start + length]) != checksum:
            start = data.find(prefix, start + 1)
        if start >= 0:
            data = data[:start] + data[start + length :]
        size -= length
    return data, max(size, len(data))


def _write(stream: TextIO, data: bytes, *, is_truncated: bool) -> None:
    # rich's proxy would wrap lines, interpret markup and merge stderr into stdout.
    target = getattr(stream, "rich_proxied_file", stream) if display_guards else stream
    if data and not data.endswith(b"\n") and (is_truncated or target is not stream):
        data += b"\n"  # the progress bar would overwrite an unfinished line
    if type(target) is io.TextIOWrapper:
        target.flush()
        target.buffer.write(data)
    else:
        target.write(data.decode(errors="replace"))
    target.flush()
