"""Reads the output that is stored on this node, on members and workers alike."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import ExitStack, suppress

from raftd.errors import InvalidRequest, OutputLost, StorageError
from raftd.output.reader import OutputReader
from raftd.output.store import STDERR, STDOUT
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.limits import MAX_LOG_CURSORS
from raftd.wire.proto_mapper import parse_id

CHUNK_BYTES = 256 * 1024
"""The maximum chunk size, and the size at which a response is full."""

SMALL_READ_BYTES = 16 * 1024
"""A larger read starts with an empty response, so that a slow link is not mistaken for a frozen node."""

STREAM_NAMES = {pb.LOG_STREAM_STDOUT: STDOUT, pb.LOG_STREAM_STDERR: STDERR}


def check_request(request: pb.LogsRequest) -> None:
    """Raise ``InvalidRequest`` if a request exceeds the limits."""
    limit = 1 if request.follow else MAX_LOG_CURSORS
    if not 1 <= len(request.cursors) <= limit:
        raise InvalidRequest(
            f"cannot read output with {len(request.cursors)} cursors",
            hint=f"send 1 to {MAX_LOG_CURSORS} per request, or exactly one with `follow`",
        )


def batch_updates(updates: Iterable[pb.LogUpdate]) -> Iterator[pb.LogsResponse]:
    """Pack updates into responses of about ``CHUNK_BYTES``."""
    batch, size_bytes = [], 0
    for update in updates:
        batch.append(update)
        size_bytes += update.ByteSize()
        if size_bytes >= CHUNK_BYTES:
            yield pb.LogsResponse(updates=batch)
            batch, size_bytes = [], 0
    if batch:
        yield pb.LogsResponse(updates=batch)


class _LocalCursor:
    """A position in a local copy. ``index`` identifies the cursor in its request."""

    def __init__(self, index: int, cursor: pb.LogCursor, output: OutputReader) -> None:
        self.index = index
        self.output = output
        self._offsets = {
            pb.LOG_STREAM_STDOUT: cursor.stdout_offset,
            pb.LOG_STREAM_STDERR: cursor.stderr_offset,
        }
        # Read only up to the current ends: a task may write faster than the client reads.
        self._ends = self._current_ends()
        self.is_final = output.finished

    @property
    def unread_bytes(self) -> int:
        """The distance to the ends of both streams."""
        return sum(max(end - self._offsets[stream], 0) for stream, end in self._ends.items())

    def _current_ends(self) -> dict[pb.LogStream.ValueType, int]:
        return {stream: self.output.end(name) for stream, name in STREAM_NAMES.items()}

    async def wait_for_more(self) -> None:
        """Wait until the attempt writes more or finishes, and move the ends accordingly."""
        if self._ends == self._current_ends():
            await self.output.changed()
        self._ends = self._current_ends()
        self.is_final = self.output.finished

    def read(self, stream: pb.LogStream.ValueType) -> pb.LogChunk | None:
        """Return a stream's next chunk, skipping holes, or None at its end. Raises ``OSError``."""
        if self._offsets[stream] >= self._ends[stream]:
            return None
        start, data = self.output.read(STREAM_NAMES[stream], self._offsets[stream], CHUNK_BYTES)
        self._offsets[stream] = start + len(data)
        return pb.LogChunk(stream=stream, offset=start, data=data) if data else None


async def read_local(
    open_output: Callable[[int, int], OutputReader], request: pb.LogsRequest
) -> AsyncGenerator[pb.LogsResponse, None]:
    """Stream the local copies of the requested output. See ``LogsRequest.local_only``.

    Args:
        open_output: opens a copy by task id and attempt number, or raises ``OutputLost``.
    """
    check_request(request)
    cursors = []
    for index, cursor in enumerate(request.cursors):
        with suppress(OutputLost):
            output = open_output(parse_id(cursor.task_id, "t"), cursor.attempt)
            cursors.append(_LocalCursor(index, cursor, output))
    with ExitStack() as consumers:
        for local in cursors if request.consume else ():
            consumers.enter_context(local.output.reading())
        if sum(local.unread_bytes for local in cursors) > SMALL_READ_BYTES:
            yield pb.LogsResponse()
        while cursors:
            for response in batch_updates(_read_available(cursors)):
                yield response
                del response  # see ``raftd.rpc.stream_limits``
            if not request.follow or cursors[0].is_final:
                return
            await cursors[0].wait_for_more()


def _read_available(cursors: list[_LocalCursor]) -> Iterator[pb.LogUpdate]:
    """Yield at least one update per cursor. Streams are read round-robin, so that none starves the others."""
    queue = deque((cursor, stream) for cursor in cursors for stream in STREAM_NAMES)
    idle = {cursor.index for cursor in cursors}
    while queue:
        cursor, stream = queue.popleft()
        try:
            chunk = cursor.read(stream)
        except OSError as error:
            read_error = pb.Error(code=StorageError.code, message=error.strerror or "")
            yield pb.LogUpdate(cursor_index=cursor.index, error=read_error)
            continue
        if chunk is not None:
            idle.discard(cursor.index)
            queue.append((cursor, stream))
            yield pb.LogUpdate(
                cursor_index=cursor.index,
                chunks=[chunk],
                ack_optional=not cursor.output.needs_ack,
                stdout_end=cursor.output.end(STDOUT),
            )
    for index in idle:
        yield pb.LogUpdate(cursor_index=index)
