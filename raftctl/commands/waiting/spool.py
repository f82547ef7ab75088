"""Drains the output of many tasks to the client's disk, regardless of when it is printed.

Running attempts are polled rather than streamed, so that a few concurrent reads can serve any number of tasks.
"""

import asyncio
import errno
import os
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import aclosing, suppress
from typing import IO

from msgspec.structs import replace

from raftctl.cli.input_files import MIN_FREE_BYTES
from raftctl.client.async_client import MAX_CONCURRENT_READS, AsyncClient
from raftctl.client.errors import RaftdError, Unavailable
from raftctl.client.models import AttemptOutcome, LogChunk, OutputStream, Task
from raftctl.client.reads.task_output import OutputCursor, inline_stdout
from raftctl.commands.waiting import follow
from raftctl.commands.waiting.transcript import redirected_streams
from raftd.base.backoff import ExponentialBackoff

POLL_RANGE_S = (1.0, 15.0)
"""The first and the longest delay between reads. The latter must stay well below the node's ``ARRAY_STALL_S``."""

BUSY_BYTES = 32 * 1024
"""A read that returns this much is repeated immediately, since the task may be blocked on a full pipe."""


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
    """One attempt's output. If the rest of it is missing, `error` gives the reason."""

    def __init__(self, file: SpoolFile) -> None:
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


class Spool:
    """Drains the output of each task that is passed to `update`, in the background on `group`."""

    def __init__(self, client: AsyncClient, file: IO[bytes], group: asyncio.TaskGroup) -> None:
        self._client = client
        self._file = SpoolFile(file)
        self._group = group
        self._read_limit = asyncio.Semaphore(MAX_CONCURRENT_READS)
        self._watches: dict[str, follow.TaskWatch] = {}
        self._drains: dict[str, asyncio.Task[SpooledOutput]] = {}

    def update(self, task: Task) -> None:
        """Record a task's latest state."""
        if task.task_id in self._watches:
            self._watches[task.task_id].update(task)
        elif task.attempts and redirected_streams(task) != set(OutputStream):
            self._watches[task.task_id] = watch = follow.TaskWatch(task)
            self._drains[task.task_id] = self._group.create_task(self._drain_task(watch))

    async def take(self, task_id: str) -> SpooledOutput:
        """Wait until a finished task is drained, and return its final attempt's output."""
        if self._watches.pop(task_id, None) is None:
            return SpooledOutput(self._file)
        return await self._drains.pop(task_id)

    def close(self) -> None:
        """Stop draining. A task that was evicted during an outage is never reported as finished."""
        for drain in self._drains.values():
            drain.cancel()

    async def _drain_task(self, watch: follow.TaskWatch) -> SpooledOutput:
        """Drain every attempt, since nodes buffer unread output, but keep only the last."""
        number, spooled = 0, SpooledOutput(self._file)
        while attempt := follow.next_attempt(await watch.wait_for_attempt(number), number):
            for _ in spooled.consume():
                pass
            number, spooled = attempt.number, SpooledOutput(self._file)
            try:
                await watch.run_until_lost(number, self._drain_attempt(watch, number, spooled))
            except asyncio.CancelledError:
                if not watch.task.state.terminal:
                    await follow.release_output(self._client, watch.task.task_id, number)
                raise
        return spooled

    async def _drain_attempt(self, watch: follow.TaskWatch, number: int, spooled: SpooledOutput) -> None:
        cursor, backoff = OutputCursor(), ExponentialBackoff(*POLL_RANGE_S)

        async def read() -> int:
            """Spool the output so far, and return the number of new bytes."""
            start, skipped = sum(cursor.offsets()), redirected_streams(watch.task)
            logs = self._client.logs(watch.task.task_id, attempt=number, consume=True, on_interruption=_abort)
            async with self._read_limit, aclosing(logs) as chunks:
                async for chunk in chunks:
                    if (unseen := cursor.advance(chunk)) is not None and chunk.stream not in skipped:
                        spooled.append(unseen)
            return sum(cursor.offsets()) - start

        while watch.outcome(number) is AttemptOutcome.RUNNING:
            try:
                async with asyncio.timeout(None if watch.task.stdout else backoff.next_delay()):
                    await watch.wait_finished(number)
            except TimeoutError:
                with suppress(RaftdError):  # only the final read must succeed
                    while await read() >= BUSY_BYTES:
                        pass
        if watch.outcome(number) in (AttemptOutcome.NOT_STARTED, AttemptOutcome.WITHDRAWN):
            return
        deadline_s = None
        while (attempt := watch.attempt(number)) and attempt.may_have_output:
            try:
                await read()
                return
            except RaftdError as error:
                deadline_s = deadline_s or time.monotonic() + follow.LOST_NODE_TIMEOUT_S
                is_needed = attempt.outcome is AttemptOutcome.SUCCEEDED and inline_stdout(watch.task) is None
                if not (is_needed and isinstance(error, Unavailable) and time.monotonic() < deadline_s):
                    spooled.error = error.message
                    return
            await asyncio.sleep(backoff.next_delay())  # the node may be restarting


def _abort(reason: str) -> None:
    """Abort a failing read, so that an unreachable node does not hold up reads from the others."""
    raise Unavailable(reason)
