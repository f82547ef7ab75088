"""Prints a call's output in the caller's process. This blocks and runs log handlers, so it uses the result thread."""

from __future__ import annotations

import codecs
import contextlib
import contextvars
import io
import logging
import sys
from collections.abc import Callable, Iterable, Iterator

from raftctl.client.models import LogChunk, OutputStream
from raftd.tasks import call_output
from raftd.tasks.call_logging import decode_record

MAX_PARTIAL_LINE_BYTES = 64 * 1024
"""A longer line is printed in parts, which another call's output may separate."""

display_guards: list[Callable[[], contextlib.AbstractContextManager[None]]] = []
"""Each hides a progress bar while output is written."""

best_effort = contextlib.suppress(Exception, SystemExit)
"""A closed stream or a broken log handler must not fail a call. The output is still in ``raftctl logs``."""

_Utf8Decoder = codecs.getincrementaldecoder("utf-8")


@contextlib.contextmanager
def hide_progress_bars() -> Iterator[None]:
    """Keep progress bars from sharing a line with the output."""
    guards = contextlib.ExitStack()
    try:
        with best_effort:
            for guard in tuple(display_guards):
                guards.enter_context(guard())
        yield
    finally:
        with best_effort:
            guards.close()


class _LineWriter:
    """Writes whole lines to ``sys.stdout`` or ``sys.stderr``, so that concurrent calls do not mix theirs."""

    def __init__(self, stream: OutputStream, context: contextvars.Context) -> None:
        self._stream = stream
        self._context = context
        self._partial_line = b""
        self._is_line_open = False  # whether the printed output lacks a final newline
        self._utf8 = _Utf8Decoder("replace")

    def write(self, data: bytes) -> None:
        data = self._partial_line + data
        end = data.rfind(b"\n") + 1
        is_progress_bar = b"\r" in data[end:]
        if is_progress_bar or len(data) - end > MAX_PARTIAL_LINE_BYTES:
            end = len(data)
        self._partial_line = data[end:]
        self._print(data[:end])

    def flush(self) -> None:
        data, self._partial_line = self._partial_line, b""
        self._print(data)

    def end_line(self) -> None:
        if self._partial_line or self._is_line_open:
            self.write(b"\n")

    def _print(self, data: bytes) -> None:
        if data:
            with best_effort:
                self._context.run(self._write_to_stream, data)

    def _write_to_stream(self, data: bytes) -> None:
        stream = getattr(sys, self._stream)
        # rich's proxy would wrap lines, interpret markup and merge stderr into stdout.
        target = getattr(stream, "rich_proxied_file", stream) if display_guards else stream
        if target is not stream and not data.endswith(b"\n"):
            data += b"\n"  # the progress bar would overwrite an unfinished line
        self._is_line_open = not data.endswith(b"\n")
        if type(target) is io.TextIOWrapper:
            target.flush()
            target.buffer.write(data)
        else:
            target.write(self._utf8.decode(data))
        target.flush()


class OutputPrinter:
    """Prints one task's output, and passes its log records to this process's handlers.

    Args:
        context: the submitter's context, which routes output to the submitting notebook cell.
    """

    def __init__(self, context: contextvars.Context) -> None:
        self._context = context
        self._stdout = _LineWriter(OutputStream.STDOUT, context)
        self._stderr = _LineWriter(OutputStream.STDERR, context)
        self._decoder = call_output.Decoder()

    def write(self, chunk: LogChunk) -> None:
        """Print a chunk. A gap terminates the current line."""
        if chunk.gap_bytes:
            self._end_line(chunk.stream)
        elif chunk.stream is OutputStream.STDOUT:
            self._stdout.write(chunk.data)
        else:
            self._write_stderr(self._decoder.feed(chunk.data))

    def announce_rerun(self, text: str) -> None:
        """Finish the previous attempt's output, and print a note on stderr."""
        for stream in OutputStream:
            self._end_line(stream)
        self._stderr.write(f"note: {text}\n".encode())

    def flush(self) -> None:
        """Print the unfinished lines."""
        self._write_stderr(self._decoder.flush())
        self._stdout.flush()
        self._stderr.flush()

    def _end_line(self, stream: OutputStream) -> None:
        if stream is OutputStream.STDOUT:
            self._stdout.end_line()
        else:
            self._write_stderr(self._decoder.flush())
            self._stderr.end_line()

    def _write_stderr(self, items: Iterable[bytes | call_output.Message]) -> None:
        for item in items:
            if isinstance(item, bytes):
                self._stderr.write(item)
            elif isinstance(item, call_output.Record):
                with best_effort:
                    self._context.run(_handle_record, item)


def _handle_record(record: call_output.Record) -> None:
    logger = logging.getLogger(record.name)
    if logger.isEnabledFor(record.levelno):
        decoded = decode_record(record)
        try:
            logger.handle(decoded)
        except Exception:  # handlers and filters are user code
            logging.Handler().handleError(decoded)
