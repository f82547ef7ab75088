"""Watches cluster events, and waits for tasks and jobs.

The client streams events from the leader, and fails over if the stream breaks. A partitioned or frozen leader keeps
the stream open without sending anything, so `leader_watch` detects leader changes through another node.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence

from msgspec.structs import asdict, replace

from raftctl.base.hints import prog
from raftctl.base.record import Record
from raftctl.client import wire
from raftctl.client.models import EventBatch, Job, Task
from raftctl.client.routing import timeouts
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.leader_watch import wait_for_new_leader
from raftctl.client.routing.retry import retry
from raftctl.client.routing.router import Router
from raftctl.client.routing.wait_notifier import WaitNotifier
from raftd import errors
from raftd.pb import scheduler_pb2 as pb

MAX_FILTER_IDS = 100_000
"""Nodes reject a watch with more task ids, so a larger wait watches all events instead."""


class WatchFilter(Record):
    """Selects the events that a watch yields. Empty fields match everything.

    Attributes:
        job_id: a job, including its tasks unless `without_tasks` is set.
        to_index: the last log index to include; 0 watches indefinitely.
    """

    job_id: str = ""
    task_ids: Sequence[str] = ()
    to_index: int = 0
    without_tasks: bool = False


class _LeaderChanged(Exception):
    """The watch must move to a new leader. This is not reported as an interruption."""


class Watcher:
    """Streams cluster events, and waits for tasks and jobs.

    Args:
        timeout_s: how long to retry a unary request.
        notifier: inside a task, reports waits to the node, which can then run another task meanwhile.
    """

    def __init__(self, router: Router, timeout_s: float, notifier: WaitNotifier) -> None:
        self._router = router
        self._notifier = notifier
        self._timeout_s = timeout_s

    async def watch(self, from_index: int, scope: WatchFilter) -> AsyncGenerator[EventBatch, None]:
        """Yield all events starting at log index `from_index`, or only new ones if it is 0.

        If the connection breaks, yield a batch with the reason and reconnect.

        Raises:
            RaftdError: a node rejected the request with a non-retryable error.
        """
        next_index = from_index
        reported = False  # report each interruption once, however many retries it takes
        failover = Failover(self._router)
        while True:
            try:
                address = await failover.next()
                if next_index == 0:
                    next_index = await self._fetch_next_index()
                    continue  # the response may have come from a new leader
                request = pb.WatchRequest(from_index=next_index, **asdict(scope))
                async with contextlib.aclosing(self._stream(address, request)) as batches:
                    async for batch in batches:
                        next_index, reported = max(next_index, batch.next_index), False
                        failover.progress(next_index)
                        yield replace(batch, next_index=next_index)
                return
            except _LeaderChanged:
                failover.restart()  # try the new leader even if it failed earlier
            except errors.Unavailable as error:
                if not reported:
                    reported = True
                    yield EventBatch(events=(), next_index=next_index, interruption=error.message)
                await failover.on_failure(error)

    async def _fetch_next_index(self) -> int:
        """Fetch the next log index from the leader."""
        response = await self._router.call(lambda s: s.scheduler.Status, pb.StatusRequest(), self._timeout_s)
        self._router.nodes.learn_from(wire.decode_status(response))
        return response.read.applied_index + 1

    async def _stream(self, address: str, request: pb.WatchRequest) -> AsyncGenerator[EventBatch, None]:
        """Yield batches from one node, up to ``request.to_index``.

        Raises:
            _LeaderChanged: another node became the leader.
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
                        yield wire.EVENT_BATCH.from_message(response)
            if leader_change.done():
                raise _LeaderChanged
            if not request.to_index:
                raise errors.NodeUnreachable("the node closed the stream")
        finally:
            self._notifier.end()
            leader_change.cancel()

    # --- waiting ------------------------------------------------------------------------------------------------------

    async def wait_tasks(
        self,
        task_ids: Iterable[str],
        job_id: str,
        read_tasks: Callable[[Sequence[str]], Awaitable[tuple[list[Task], int]]],
        on_finished: Callable[[Task], None] | None = None,
        on_interruption: Callable[[str], None] | None = None,
        on_update: Callable[[Task], None] | None = None,
    ) -> dict[str, Task]:
        """Wait indefinitely for the tasks to finish, and return them by id.

        Some tasks of a large cancelled job have no record, and are omitted.

        Args:
            job_id: the job that contains all the tasks; empty if there is none or it is unknown.
            read_tasks: returns the tasks and the applied index of that read.
            on_finished: called with each task as it finishes.
            on_interruption: called with the reason when the connection is lost. The wait continues.
            on_update: called with each observed state of a task, until it first finishes.
        """
        unfinished_ids = set(task_ids)
        finished: dict[str, Task] = {}
        job_finished = False
        updates: list[Task] = []  # observed outside `read`, whose retries would swallow callback errors

        def observe(task: Task) -> None:
            if task.task_id in unfinished_ids:
                wire.reject_schedule(task)
                if on_update is not None:
                    on_update(task)
            if task.state.terminal and task.task_id in unfinished_ids:
                unfinished_ids.discard(task.task_id)
                finished[task.task_id] = task
                if on_finished is not None:
                    on_finished(task)

        def observe_updates() -> None:
            for task in updates:
                observe(task)
            updates.clear()

        async def read() -> int:
            nonlocal job_finished
            tasks, index = await read_tasks(sorted(unfinished_ids))
            updates.extend(tasks)
            job_finished = bool(job_id) and all(task.state.terminal for task in tasks)
            return index

        filter_ids = tuple(unfinished_ids) if len(unfinished_ids) <= MAX_FILTER_IDS else ()
        scope = WatchFilter(job_id=job_id) if job_id else WatchFilter(task_ids=filter_ids)
        async with contextlib.aclosing(self._read_and_watch(read, scope)) as batches:
            async for batch in batches:
                if batch.interruption is not None and on_interruption is not None:
                    on_interruption(batch.interruption)
                updates.extend(event.task for event in batch.events if event.task is not None)
                observe_updates()
                if job_id and unfinished_ids and any(event.type == "job_finished" for event in batch.events):
                    # The remaining tasks either have no record, or were requeued after this event.
                    await _retry_read(read)
                    observe_updates()
                if not unfinished_ids or job_finished:
                    break
        return finished

    async def wait_job(self, job_id: str, read_job: Callable[[], Awaitable[tuple[Job, int]]]) -> Job:
        """Wait indefinitely for all tasks in a job to finish, and return the job.

        Args:
            read_job: returns the job and the applied index of that read.
        """
        job: Job

        async def read() -> int:
            nonlocal job
            job, index = await read_job()
            return index

        scope = WatchFilter(job_id=job_id, without_tasks=True)
        async with contextlib.aclosing(self._read_and_watch(read, scope)) as batches:
            async for batch in batches:
                if any(event.type == "job_finished" for event in batch.events):
                    await _retry_read(read)
                if job.finished == job.total:
                    break
        return job

    async def _read_and_watch(
        self, read: Callable[[], Awaitable[int]], scope: WatchFilter
    ) -> AsyncGenerator[EventBatch, None]:
        """Read the current state, then yield an empty batch followed by all later events.

        Args:
            read: reads the state and returns its applied index. It is called again after a gap in the stream.
        """
        index = await _retry_read(read)
        yield EventBatch(events=(), next_index=index + 1)
        async with contextlib.aclosing(self.watch(index + 1, scope)) as batches:
            async for batch in batches:
                if batch.gap:
                    await _retry_read(read)
                yield batch


@contextlib.asynccontextmanager
async def wait_timeout(timeout_s: float | None, ids: Sequence[str]) -> AsyncIterator[None]:
    """Raise WaitTimedOut if the block times out. The block may add to `ids` as it resolves them."""
    timeout = asyncio.timeout(timeout_s)
    try:
        async with timeout:
            yield
    except TimeoutError:
        if not timeout.expired():  # raised by a callback
            raise
        subject = ids[0] if len(ids) == 1 else f"{len(ids) or 'the'} tasks"
        hint = f"{prog()} wait {ids[0]}" if ids else f"{prog()} status"
        raise errors.WaitTimedOut(f"{subject} did not finish within {timeout_s:g} s", hint) from None


async def _retry_read(read: Callable[[], Awaitable[int]]) -> int:
    """Retry a read until the cluster is available. Reads fail slowly, so no backoff is needed."""
    return await retry(read, lambda error: isinstance(error, errors.Unavailable), backoff=False)
