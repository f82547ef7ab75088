"""Frees the cluster's copies of large arguments and results, once their calls are delivered or cancelled.

The replicated side is ``raftd.scheduler.rules.release``. Releasing is best effort: whatever a client misses expires
with its task record. The layers of a shared directory are released once newer ones have superseded them.

Only the client knows that a result has arrived. Deleting arguments when a task succeeds would make a loop of calls
upload a shared table for each one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from raftctl.calls.call import Call
from raftctl.calls.sharing.directory import SharedDirectory
from raftctl.client.blobs.cache import CachingBlobStore
from raftctl.client.routing.retry import retry
from raftctl.client.routing.sender import Sender
from raftd import errors
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.limits import MAX_INLINE_RESULT_BYTES, MAX_PAYLOAD_BYTES, MAX_RELEASED

log = logging.getLogger(__name__)

BATCH_INTERVAL_S = 2.0
BATCH_BYTES = 32 * 1024 * 1024
"""A batch is sent early at this size, so that disk use does not grow with the throughput."""

LINGER_S = 20.0
"""How long a part that several calls have used stays for the next one."""

PART_HISTORY = 1_000
"""How many recent parts are remembered, to recognize those."""


class Releaser:
    """Batches one client's releases. Use it on the event loop.

    Args:
        list_calls: returns the unfinished calls.
        flush_cancels: waits for the cluster to confirm the cancellations so far.
    """

    def __init__(
        self,
        sender: Sender,
        blobs: CachingBlobStore,
        list_calls: Callable[[], Iterable[Call]],
        flush_cancels: Callable[[], Awaitable[None]],
    ) -> None:
        self._sender = sender
        self._blobs = blobs
        self._list_calls = list_calls
        self._flush_cancels = flush_cancels
        self._task_ids: list[str] = []
        self._delivered_ids: list[str] = []  # named calls, of which only the files are released
        self._cancelled: list[Call] = []  # they may get their ids later
        self._due_s: dict[str, float] = {}  # when to release each part, by digest
        self._layers: dict[str, SharedDirectory] = {}  # those that calls have used, by digest
        self._size_bytes = 0
        self._recent_parts: deque[str] = deque(maxlen=PART_HISTORY)
        self._is_used = self._is_flushing = False
        self._wakeup = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def on_delivered(
        self, call: Call, end: pb.TaskFinished, result_bytes: int, *, has_files: bool = False
    ) -> None:
        """Release a call whose outcome has arrived, if that frees any blob. Its files must have been written."""
        size_bytes = max(result_bytes, call.stored_bytes)
        # A failed call stays available for `retry` and for debugging, unless it is very large.
        limit_bytes = MAX_INLINE_RESULT_BYTES if end.state == pb.TASK_STATE_SUCCEEDED else MAX_PAYLOAD_BYTES
        if (size_bytes > limit_bytes or call.parts or has_files) and call.is_tied:
            self._task_ids.append(end.task_id)
            self._add(call, size_bytes)
        elif has_files:
            self._delivered_ids.append(end.task_id)
            self._schedule(size_bytes)
        self._track_layers(call)

    def on_cancelled(self, call: Call) -> None:
        """Release a cancelled call. It may already have a large result if earlier calls had one."""
        if (call.parts or self._is_used) and call.is_tied:
            self._cancelled.append(call)
            self._add(call, 0)
        self._track_layers(call)

    async def flush(self, timeout_s: float) -> None:
        """Release everything now, and give up after the timeout."""
        if (task := self._task) is None or task.done() or task.cancelling():
            return
        self._is_flushing = True
        self._wakeup.set()
        try:
            await asyncio.wait([task], timeout=timeout_s)
        finally:
            task.cancel()  # if the cluster is unreachable, the next flush must not wait again
            self._is_flushing = False

    def stop(self) -> list[asyncio.Task[None]]:
        """Stop sending. Return the cancelled asyncio tasks for the caller to await."""
        task, self._task = self._task, None
        return [task] if task is not None and not task.done() and task.cancel() else []

    def _track_layers(self, call: Call) -> None:
        """Remember a call's layers, and release those that their directory has superseded."""
        if call.directory is None or self._layers.keys() == set(call.layers):
            return
        self._layers |= dict.fromkeys(call.layers, call.directory)
        for digest, directory in list(self._layers.items()):
            if not directory.has_layer(digest):
                del self._layers[digest]
                self._due_s[digest] = 0
                self._schedule(0)

    def _add(self, call: Call, size_bytes: int) -> None:
        self._is_used = True
        for digest in call.parts:
            self._due_s[digest] = time.monotonic() + (LINGER_S if digest in self._recent_parts else 0)
        self._recent_parts.extend(call.parts)
        self._schedule(size_bytes)

    def _schedule(self, size_bytes: int) -> None:
        if self._task is None or self._task.done():
            self._wakeup = asyncio.Event()  # an `AsyncClient` may have moved to another event loop
            self._task = asyncio.create_task(self._run())
        # This call does not count yet, so that the next one can still reuse a very large argument.
        if self._size_bytes >= BATCH_BYTES:
            self._wakeup.set()
        self._size_bytes += size_bytes

    async def _run(self) -> None:
        while self._task_ids or self._delivered_ids or self._cancelled or self._due_s:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wakeup.wait(), 0 if self._is_flushing else BATCH_INTERVAL_S)
            self._wakeup.clear()
            if self._cancelled:  # the cluster skips a call that may still run
                await self._flush_cancels()
            task_ids, digests = self._take_batch()
            for start in range(0, max(len(task_ids), len(digests)), MAX_RELEASED):
                part = slice(start, start + MAX_RELEASED)
                await self._send(pb.ReleaseRequest(task_ids=task_ids[part], digests=digests[part]))
            delivered_ids, self._delivered_ids = self._delivered_ids, []
            for start in range(0, len(delivered_ids), MAX_RELEASED):
                await self._send(pb.ReleaseRequest(delivered_ids=delivered_ids[start : start + MAX_RELEASED]))

    def _take_batch(self) -> tuple[list[str], list[str]]:
        task_ids = [*self._task_ids, *filter(None, (call.future.task_id for call in self._cancelled))]
        self._task_ids, self._cancelled, self._size_bytes, now_s = [], [], 0, time.monotonic()
        due = [digest for digest, due_s in self._due_s.items() if due_s <= now_s or self._is_flushing]
        for digest in due:
            del self._due_s[digest]
        # These return with the calls that use them.
        in_use = {digest for call in self._list_calls() for digest in call.pickled.parts or call.parts}
        in_use.update(*(call.layers for call in self._list_calls()))
        digests = [digest for digest in due if digest not in in_use]
        self._blobs.invalidate(digests)
        return task_ids, digests

    async def _send(self, request: pb.ReleaseRequest) -> None:
        send = partial(
            self._sender.router.call, lambda s: s.scheduler.Release, request, self._sender.timeout_s
        )
        try:
            await retry(send, lambda error: isinstance(error, errors.Unavailable))
        except errors.RaftdError as error:
            log.debug("cannot release %d calls: %s", len(request.task_ids or request.delivered_ids), error)
