"""Drains the output of many tasks to the client's disk, regardless of when it is printed."""

import asyncio
import errno
import os
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import IO

from msgspec.structs import replace

from raftctl.api.task_client import TaskClient
from raftctl.cli.input_files import MIN_FREE_BYTES
from raftctl.client.models import LogChunk, Task, TaskState
from raftctl.client.reads.output_cursor import LogCursor
from raftctl.client.reads.output_events import Done, Missing, Output, OutputEvent
from raftctl.commands.waiting import follow
from raftctl.commands.waiting.transcript import redirected_streams

_PAST_THE_END = 2**63
"""The offset that skips a whole stream."""


class SpoolFile:
    """Stores data in reusable power-of-two blocks of one unnamed file, so even SIGKILL leaves nothing behind."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._end = 0
        self._free_blocks = defaultdict[int, list[int]](list)  # offsets by log2 of the block size
        free_bytes = shutil.disk_usage(tempfile.gettempdir()).free
        self._capacity = max(free_bytes - MIN_FREE_BYTES, free_bytes // 2)

    def put(self, data: bytes) -> int:
        """Store data and return its offset. Raises OSError if the disk is nearly full."""
        order = (len(data) - 1).bit_length()
        offset = self._free_blocks[order].pop() if self._free_blocks[order] else self._end
        if offset + len(data) > self._capacity or os.pwrite(self._file.fileno(), data, offset) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._end = max(self._end, offset + 2**order)
        return offset

    def pop(self, offset: int, size: int) -> bytes:
        """Return stored data and free its block."""
        self._free_blocks[(size - 1).bit_length()].append(offset)
        return os.pread(self._file.fileno(), size, offset)


class SpooledOutput:
    """One attempt's output up to `cursor`. If the rest of it is missing, `error` gives the reason."""

    def __init__(self, file: SpoolFile, cursor: LogCursor) -> None:
        self.cursor = cursor
        self.error = ""
        self._file = file
        self._chunks: list[tuple[LogChunk, int, int]] = []  # each with its data's file offset and size

    def append(self, chunk: LogChunk) -> None:
        """Store a chunk. After an error, chunks are discarded so that the task can still finish."""
        try:
            if not self.error:
                self._chunks.append((replace(chunk, data=b""), self._file.put(chunk.data), len(chunk.data)))
        except OSError as error:
            self.error = f"cannot spool it in {tempfile.gettempdir()} ($TMPDIR): {error.strerror}"

    def consume(self) -> Iterator[LogChunk]:
        """Yield the chunks and free their space. Call this only once."""
        for chunk, offset, size in self._chunks:
            yield replace(chunk, data=self._file.pop(offset, size))


@dataclass
class _Drain:
    """A followed task's latest record, and its latest attempt's output."""

    task: Task
    output: SpooledOutput
    done: asyncio.Event = field(default_factory=asyncio.Event)


class Spool:
    """Drains the output of each task that is passed to `update`, in the background on `group`.

    Every attempt is drained, since nodes buffer unread output, but only the last is kept.
    """

    def __init__(self, client: TaskClient, file: IO[bytes], group: asyncio.TaskGroup) -> None:
        self._client = client
        self._file = SpoolFile(file)
        self._drains: dict[str, _Drain] = {}
        self._follower = client._internal.output.create_follower(
            self._store, follow.LOST_NODE_TIMEOUT_S, consume=True
        )
        self._reader = group.create_task(self._read())

    def update(self, task: Task) -> None:
        """Record a task's latest state."""
        if not _has_output_to_drain(task):
            self._follower.discard(task.task_id)
            self._drains.pop(task.task_id, None)
            return
        if task.task_id not in self._drains:
            self._drains[task.task_id] = _Drain(task, SpooledOutput(self._file, LogCursor(task.task_id)))
            offsets = (_PAST_THE_END if task.stdout else 0, _PAST_THE_END if task.stderr else 0)
            self._follower.follow(task.task_id, task.attempts_since_retry[0].number, offsets)
        self._drains[task.task_id].task = task
        if task.state.terminal:
            self._follower.finish(task.task_id, task.attempts[-1].number)

    async def take(self, task: Task) -> SpooledOutput:
        """Wait until a finished task is drained, and return its final attempt's output."""
        if (drain := self._drains.get(task.task_id)) is None:
            return SpooledOutput(self._file, LogCursor(task.task_id))
        await drain.done.wait()
        del self._drains[task.task_id]
        attempt, last_error = task.attempts[-1], drain.output.error
        output = self._switch_attempt(drain, attempt.number)
        if set(output.cursor.unread_streams(attempt)) - redirected_streams(task):
            output.error = last_error or f"no node returned all of attempt {attempt.number}"
        return output

    async def close(self) -> None:
        """Stop draining. A task that was evicted during an outage is never reported as finished."""
        await self._follower.flush_acks()
        self._reader.cancel()

    async def _read(self) -> None:
        """Run the follower. When it stops, unblock the job's tasks, which takes one release per node."""
        try:
            await self._follower.run()
        finally:
            tasks = (drain.task for drain in self._drains.values() if drain.task.state is TaskState.RUNNING)
            by_node = {task.attempts[-1].node: (task.task_id, task.attempts[-1].number) for task in tasks}
            await asyncio.gather(*(self._client._internal.output.release(*key) for key in by_node.values()))

    async def _store(self, events: list[OutputEvent]) -> None:
        for event in events:
            drain = self._drains[event.task_id]
            if isinstance(event, Output):
                self._store_chunk(drain, event.chunk)
            elif isinstance(event, Missing):
                self._switch_attempt(drain, event.attempt).error = event.reason
            elif isinstance(event, Done):
                drain.done.set()

    def _store_chunk(self, drain: _Drain, chunk: LogChunk) -> None:
        output = self._switch_attempt(drain, chunk.attempt)
        output.cursor = output.cursor.after(chunk)
        if chunk.stream not in redirected_streams(drain.task):
            output.append(chunk)

    def _switch_attempt(self, drain: _Drain, attempt: int) -> SpooledOutput:
        """Return an attempt's output, and free that of any other attempt."""
        if drain.output.cursor.attempt != attempt:
            for _ in drain.output.consume():
                pass
            drain.output = SpooledOutput(self._file, LogCursor(drain.task.task_id, attempt))
        return drain.output


def _has_output_to_drain(task: Task) -> bool:
    return any(
        (not task.stdout and attempt.stdout_bytes != 0) or (not task.stderr and attempt.stderr_bytes != 0)
        for attempt in task.attempts_since_retry
    )
