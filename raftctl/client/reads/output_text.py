"""Renders the log records and diagnostics in a call's stderr as text, for every reader except the caller."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from raftctl.client.models import LogChunk, OutputStream
from raftd.calls.reporting import call_output


class TextDecoder:
    """Decodes one task's chunks. Output of other kinds than calls is unchanged. Offsets refer to the raw stream."""

    def __init__(self, kind: str) -> None:
        self._decoder = call_output.Decoder() if kind == call_output.KIND else None
        self._last: LogChunk | None = None

    def feed(self, chunk: LogChunk) -> list[LogChunk]:
        """Return the chunks to show for the next raw one."""
        if self._decoder is None or chunk.stream is OutputStream.STDOUT:
            return [chunk]
        if chunk.gap_bytes:
            return [*self.flush(), chunk]
        self._last = replace(chunk, data=b"")
        return self._to_chunks(self._decoder.feed(chunk.data))

    def flush(self) -> list[LogChunk]:
        """Return what is still held back at the end of an attempt."""
        return [] if self._decoder is None else self._to_chunks(self._decoder.flush())

    def _to_chunks(self, items: Iterable[bytes | call_output.Message]) -> list[LogChunk]:
        text = call_output.plain_text(items)
        return [replace(self._last, data=text)] if text and self._last else []


def decode_chunks(kind: str, chunks: Iterable[LogChunk]) -> Iterator[LogChunk]:
    """Decode all the chunks of one attempt."""
    decoder = TextDecoder(kind)
    for chunk in chunks:
        yield from decoder.feed(chunk)
    yield from decoder.flush()
