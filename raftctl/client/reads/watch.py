"""Watching the changes of the cluster, and waiting for tasks and jobs.

The client reads a stream of changes from the leader. If the stream breaks, the client opens a new one to another node.
If the leader is isolated or paused, the stream does not break, but no more changes arrive. So another node reports when
the leader changes (`leaders`), and the client continues there.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence

from msgspec.structs import replace

from raftctl.base.record import Record
from raftctl.client import errors, wire
from raftctl.client.models import Job, Task, WatchBatch
from raftctl.client.routing import timeouts
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.leader_watch import wait_for_new_leader
from raftctl.client.routing.retry import retry
from raftctl.client.routing.router import Router
from raftctl.client.routing.wait_notifier import WaitNotifier
from raftd.pb import scheduler_pb2 as pb

MAX_FILTER_IDS = 100_000
"""Nodes refuse a watch that names more tasks. A wait for more of them watches all changes."""


class WatchFilter(Record):
    """The changes that a watch yields; empty fields select all.

    Attributes:
        job_id: a job. The watch also yields the changes of its tasks, unless `without_tasks` is set.
        to_index: end after the changes of this log entry; 0 never ends.
    """

    job_id: str = ""
    task_ids: Sequence[str] = ()
    to_index: int = 0
    without_tasks: bool = False


class _LeaderChanged(Exception):
    """Another node leads. This is not an interruption that the caller must know about."""


class Watcher:
    """Receives the changes of the cluster, and waits for tasks and jobs.

    Args:
        router: finds the nodes.
        timeout_s: how long to repeat a short request, in seconds.
        waiting: if the client runs in a task, tells the node when that task waits for others. The node can then run
            another task in the meantime.
    """

    def __init__(self, router: Router, timeout_s: float, notifier: WaitNotifier) -> None:
        self._router = router
        self._notifier = notifier
        self._timeout_s = timeout_s

    async def watch(self, from_index: int, scope: WatchFilter) -> AsyncGenerator[WatchBatch, None]:
        """Yield all changes from log index `from_index` on; 0 means only new changes.

        If the connection breaks, yield a batch that says why, and reconnect.

        Raises:
            RaftdError: a node has refused the request, and others would refuse it too.
        """
        next_index = from_index
        reported = False  # yield each interruption once, however many tries it takes to reconnect
        failover = Failover(self._router)
        while True:
            try:
                address = await failover.next()
                if next_index == 0:
                    next_index = await self._fetch_next_index()
                    continue  # the answer may have come from a new leader
                request = pb.WatchRequest(
                    from_index=next_index,
                    to_index=scope.to_index,
                    job_id=scope.job_id,
                    task_ids=scope.task_ids,
                    without_tasks=scope.without_tasks,
                )
                async with contextlib.aclosing(self._stream_batches(address, request)) as batches:
                    async for batch in batches:
                        next_index, reported = max(next_index, batch.next_index), False
                        failover.progress(next_index)
                        yield replace(batch, next_index=next_index)
                return
            except _LeaderChanged:
                failover.restart()  # continue with the new leader, even if it has failed before
            except errors.Unavailable as error:
                if not reported:
                    reported = True
                    yield WatchBatch(changes=(), next_index=next_index, interruption=error.message)
                await failover.on_failure(error)

    async def _fetch_next_index(self) -> int:
        """Ask the leader for the index of the next log entry."""
        response = await self._router.call(lambda s: s.scheduler.Status, pb.StatusRequest(), self._timeout_s)
        self._router.nodes.learn_from(wire.decode_status(response))
        return response.read.applied_index + 1

    async def _stream_batches(
        self, address: str, request: pb.WatchRequest
    ) -> AsyncGenerator[WatchBatch, None]:
        """Yield what one node sends. Return when it has sent everything up to `to_index`.

        Raises:
            _LeaderChanged: another node leads.
            RaftdError: the stream failed.
        """
        leader_change = asyncio.create_task(wait_for_new_leader(self._router, address))
        stream = self._router.stream(
            address, lambda s: s.scheduler.Watch, request, timeouts.STREAM_IDLE_S, leader_change
        )
        self._notifier.begin()
        try:
            async with contextlib.aclosing(stream) as responses:
                async for response in responses:
                    self._notifier.check()
                    if response is not None:
                        yield wire.decode_watch_batch(response)
            if leader_change.done():
                raise _LeaderChanged
            if not request.to_index:
                raise errors.NodeUnreachable("the node has ended the stream")
        finally:
            self._notifier.end()
            leader_change.cancel()

    # --- waiting ------------------------------------------------------------------------------------------------------

    async def wait_tasks(
        self,
        task_ids: Iterable[str],
        job_id: str,
        read_tasks: Callable[[Sequence[str]], Awaitable[tuple[list[Task], int]]],
        on_ended: Callable[[Task], None] | None = None,
        on_interruption: Callable[[str], None] | None = None,
    ) -> dict[str, Task]:
        """Wait until all tasks have ended, without a time limit. Return the tasks by id.

        If a large job is cancelled, some of its tasks have no record. They are not in the result.

        Args:
            task_ids: the tasks.
            job_id: the job that all of them belong to; empty if there is none, or if it is not known.
            read_tasks: returns the tasks, and the index of the last log entry that their state includes.
            on_ended: called with each task when it ends.
            on_interruption: called with the reason when the connection to the cluster is lost. The wait continues.
        """
        unfinished_ids = set(task_ids)
        finished: dict[str, Task] = {}
        job_finished = False  # all tasks of the job have ended

        def observe(task: Task) -> None:
            if task.task_id in unfinished_ids:
                wire.reject_schedule(task)
            if task.state.terminal and task.task_id in unfinished_ids:
                unfinished_ids.discard(task.task_id)
                finished[task.task_id] = task
                if on_ended is not None:
                    on_ended(task)

        async def read() -> int:
            nonlocal job_finished
            tasks, index = await read_tasks(sorted(unfinished_ids))
            for task in tasks:
                observe(task)
            job_finished = bool(job_id) and all(task.state.terminal for task in tasks)
            return index

        filter_ids = tuple(unfinished_ids) if len(unfinished_ids) <= MAX_FILTER_IDS else ()
        scope = WatchFilter(job_id=job_id) if job_id else WatchFilter(task_ids=filter_ids)
        async with contextlib.aclosing(self._read_and_watch(read, scope)) as batches:
            async for batch in batches:
                if batch.interruption is not None and on_interruption is not None:
                    on_interruption(batch.interruption)
                for change in batch.changes:
                    if change.task is not None:
                        observe(change.task)
                    job_finished = job_finished or (bool(job_id) and change.change == "job_finished")
                if not unfinished_ids or job_finished:
                    break
        return finished

    async def wait_job(self, job_id: str, read_job: Callable[[], Awaitable[tuple[Job, int]]]) -> Job:
        """Wait until all tasks of a job have ended, without a time limit. Return the job.

        Args:
            job_id: the job.
            read_job: returns the job, and the index of the last log entry that its state includes.
        """
        job: Job

        async def read() -> int:
            nonlocal job
            job, index = await read_job()
            return index

        scope = WatchFilter(job_id=job_id, without_tasks=True)
        async with contextlib.aclosing(self._read_and_watch(read, scope)) as batches:
            async for batch in batches:
                if any(change.change == "job_finished" or change.task for change in batch.changes):
                    await _retry_read(read)
                if job.ended == job.total:
                    break
        return job

    async def _read_and_watch(
        self, read: Callable[[], Awaitable[int]], scope: WatchFilter
    ) -> AsyncGenerator[WatchBatch, None]:
        """Read the current state, and then yield all later changes. The first batch is empty.

        Args:
            read: reads the state, and returns the index of the last log entry that it includes. It is called again if
                changes are missing.
        """
        index = await _retry_read(read)
        yield WatchBatch(changes=(), next_index=index + 1)
        async with contextlib.aclosing(self.watch(index + 1, scope)) as batches:
            async for batch in batches:
                if batch.gap:
                    await _retry_read(read)
                yield batch


async def _retry_read(read: Callable[[], Awaitable[int]]) -> int:
    """Repeat a read until it is answered. No pause is necessary, because each read takes some time before it fails."""
    return await retry(read, lambda error: isinstance(error, errors.Unavailable), backoff=False)
