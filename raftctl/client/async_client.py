"""`AsyncClient`: the methods of the SDK for tasks and jobs, as coroutines.

It inherits those for functions from `calls.caller`, and those for blobs and files from `blobs.store` and `blobs.files`.
The methods for operators are in `administration`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Never, Self, TypeVar

from msgspec.structs import replace

from raftctl.base.arguments import validate_call, validate_methods
from raftctl.base.identifiers import is_job, is_task_id
from raftctl.client import errors, wire
from raftctl.client import models as m
from raftctl.client.administration import Administration
from raftctl.client.blobs.files import FileTransfers, task_error_context
from raftctl.client.calls import requests
from raftctl.client.calls.caller import Caller
from raftctl.client.calls.driver import MAX_IN_FLIGHT, UNREACHABLE_TIMEOUT_S
from raftctl.client.calls.futures import Future, collect_results, iter_completed, wait_all
from raftctl.client.calls.requests import new_request_id, set_request_age
from raftctl.client.connection import Connection
from raftctl.client.reads import selectors
from raftctl.client.reads.cluster_view import LEADER_TIMEOUT_S, RECENT_COUNT, ClusterView, view_cluster
from raftctl.client.reads.follower_reads import FollowerReads
from raftctl.client.reads.history import AttemptHistory, read_history
from raftctl.client.reads.pagination import paginate
from raftctl.client.reads.task_output import read_output
from raftctl.client.reads.watch import Watcher, WatchFilter
from raftctl.client.routing.channels import UnaryRpc
from raftctl.discovery.endpoints import Endpoints
from raftctl.discovery.find import find_endpoints
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.resources import new_needs

log = logging.getLogger(__name__)

T = TypeVar("T")
UpdateRequest = TypeVar("UpdateRequest", bound=pb.SetPriorityRequest | pb.SetPausedRequest)

MAX_CONCURRENT_READS = 16
PURGE_BATCH_SIZE = 2_000  # how many records one request deletes at most


@validate_methods(exclude="submit")  # it is called most often, and has its own check
class AsyncClient(Caller, FileTransfers):
    """A client of one cluster, for programs with an event loop.

        async with AsyncClient() as client:
            accepted = await client.submit(Submission("shell", ("echo", "hello")))
            output = await client.result(accepted.task_id)

    It has the methods of `Client`, as coroutines and asynchronous generators.
    """

    @validate_call
    def __init__(
        self,
        cluster: str | Endpoints | None = None,
        *,
        address: str | None = None,
        token: str | None = None,
        timeout_s: float | None = None,
        unreachable_timeout_s: float = UNREACHABLE_TIMEOUT_S,
        max_in_flight: int = MAX_IN_FLIGHT,
    ) -> None:
        """Create a client. It connects with the first request. The arguments are those of `Client`."""
        endpoints = find_endpoints(cluster, address, token)
        self._connection = connection = Connection(endpoints, timeout_s, unreachable_timeout_s, max_in_flight)
        self._router, self._sender = connection.router, connection.sender
        Caller.__init__(self, connection.maps, connection.runtime_env)
        FileTransfers.__init__(self, self._sender, connection.driver.on_contact, connection.keepalive)
        self.admin = Administration(self._sender)
        self.cluster = endpoints.cluster  # the cluster's name; empty if only addresses are known
        self.heading = endpoints.cluster or endpoints.name_in_file  # the same, but also from a join file
        self.title = endpoints.title
        self.place = endpoints.place
        self._watcher = Watcher(self._router, self._sender.timeout_s, connection.driver.notifier)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections. Unfinished futures fail with `ClientClosed`; only accepted tasks continue."""
        await self._connection.close()

    def _save_last(self) -> None:
        self._connection.save_last()

    # --- submit and cancel --------------------------------------------------------------------------------------------

    async def submit(self, submission: m.Submission, *extra_args: Never) -> m.Accepted:
        """Submit one task, or one array of tasks; return its id or ids.

        Submissions that are made at the same time share one request and one log entry. Logs a warning if an array has
        more tasks than the cluster keeps (`Accepted.note`).

        Raises:
            InvalidRequest, Rejected: the cluster refused it.
            Unavailable: no answer came in time. The task may still be accepted: to submit it again safely, use the
                same `request_id`.
        """
        if extra_args:  # as in `RaftExecutor.submit`, where a function and its arguments follow
            raise wire.submission_type_error(submission, *extra_args)
        [accepted] = await self._submit_many([submission], None)
        if isinstance(accepted, Exception):
            raise accepted
        if accepted.note:
            log.warning("%s", accepted.note)
        return accepted

    async def submit_many(
        self, submissions: Sequence[m.Submission], timeout_s: float | None = None
    ) -> list[m.Accepted | Exception]:
        """Submit several tasks together. Return the ids of each task, or the error if the task was refused.

        Raises:
            Unavailable: see `submit`.
        """
        return await self._submit_many(submissions, timeout_s)

    async def _submit_many(
        self, submissions: Sequence[m.Submission], timeout_s: float | None
    ) -> list[m.Accepted | Exception]:
        connection, timeout_s = self._connection, self._sender.resolve_timeout(timeout_s)
        messages, invalid, blobs = requests.encode_submissions(submissions, connection.runtime_env)
        try:
            if blobs:
                await connection.blobs.store(blobs)
            outcomes = await connection.driver.submit(messages, timeout_s)
            if blobs and errors.BlobNotFound in map(type, outcomes):  # the environment may be lost
                connection.blobs.invalidate(blobs)
                await connection.blobs.store(blobs)
                rejected = {
                    index: message
                    for index, message in enumerate(messages)
                    if type(outcomes[index]) is errors.BlobNotFound
                }
                retried = await connection.driver.submit(rejected.values(), timeout_s)
                for index, outcome in zip(rejected, retried, strict=True):
                    outcomes[index] = outcome
        except errors.Unavailable as failure:
            raise await self._sender.explain(failure) from failure
        for position in sorted(invalid):
            outcomes.insert(position, invalid[position])
        if connection.keepalive.unsubmitted:
            for submission, outcome in zip(submissions, outcomes, strict=True):
                if isinstance(outcome, m.Accepted):
                    connection.keepalive.mark_submitted(submission.files.values())
        for outcome in reversed(outcomes):
            if isinstance(outcome, m.Accepted):
                connection.record_last(outcome)
                if submissions[-1].complete_output:  # the caller is going to read the output
                    self._router.connect_output()
                break
        return outcomes

    async def submit_graph(self, graph: m.Graph, *, timeout_s: float | None = None) -> m.Accepted:
        """Submit tasks that depend on each other as one job: all of them or none. Raises the errors of `submit`."""
        if not graph.request_id:
            graph = replace(graph, request_id=new_request_id())
        request = pb.SubmitGraphRequest(graph=wire.encode_graph(graph))
        messages = dict(enumerate(task.submission for task in request.graph.tasks))
        blobs, failures = self._connection.runtime_env.add_to_all(
            messages, [task.submission for task in graph.tasks]
        )
        for error in failures.values():
            raise error
        self._connection.blobs.invalidate(
            blobs
        )  # they may be lost, and a graph is too large to send it twice
        try:
            await self._connection.blobs.store(blobs)
        except errors.Unavailable as failure:
            raise await self._sender.explain(failure) from failure
        response = await self._sender.call(
            lambda s: s.scheduler.SubmitGraph,
            request,
            timeout_s,
            lambda request: set_request_age(request.graph),
        )
        accepted = wire.unwrap_reply(response.reply)
        self._connection.keepalive.mark_submitted(
            digest for task in graph.tasks for digest in task.submission.files.values()
        )
        return self._connection.record_last(accepted)

    async def retry(
        self, ident: str, *, failed_only: bool = False, mem: str = "", request_id: str = ""
    ) -> m.Accepted:
        """Run an ended task again, as a new task, or the tasks of an ended array, as a new job.

        Tasks of the same owner that were cancelled because of the failure come back, too (`Accepted.revived`).

        Args:
            ident: a task (``t17``), a job (``j3``), or a name for the newest one. The tasks of the new job have the
                same array indexes. A schedule gets a run now.
            failed_only: of a job, run only the tasks that failed or were cancelled. The others need not have ended.
            mem: another `Submission.mem` for the new tasks, but not for those that come back with them.

        Raises:
            TaskNotFound, JobNotFound: the task or job does not exist, or the cluster has deleted its record.
            Rejected: it has not ended, a dependency of it has failed, or `failed_only` finds no failed task.
            RaftdError: the errors of `submit`.
        """
        ident = await selectors.resolve_one(self, ident, own=True)
        item = pb.RetryItem(request_id=request_id or new_request_id(), failed_only=failed_only)
        item.memory_mib = new_needs(mem, 0, {}).memory_mib
        if is_job(ident):
            item.job_id = ident
        else:
            item.task_id = ident
        response = await self._sender.call(
            lambda s: s.scheduler.Retry,
            pb.RetryRequest(items=[item]),
            before_send=lambda request: set_request_age(request.items[0]),
        )
        return self._connection.record_last(wire.unwrap_reply(response.replies[0]))

    async def purge(
        self, *ids: str, older_than_ms: int | None = None, states: Iterable[m.TaskState | str] = ()
    ) -> m.Purged:
        """Delete the records of ended tasks and jobs.

        Args:
            ids: the tasks and jobs to delete. If there are no ids, `older_than_ms` selects the tasks.
            older_than_ms: delete what ended more than this many milliseconds ago.
            states: with `older_than_ms`, delete only tasks in these states.
        """
        task_ids = [ident for ident in ids if not is_job(ident)]
        parts = [
            task_ids[start : start + PURGE_BATCH_SIZE] for start in range(0, len(task_ids), PURGE_BATCH_SIZE)
        ]
        parts += [[ident] for ident in ids if is_job(ident)]
        wire_states = [wire.encode_state(state) for state in states]
        results = [
            await self._purge(pb.PurgeRequest(ids=part, older_than_ms=older_than_ms, states=wire_states))
            for part in parts or [[]]
        ]
        return m.Purged(
            sum(batch.count for batch in results),
            tuple(error for batch in results for error in batch.refused),
        )

    async def _purge(self, request: pb.PurgeRequest) -> m.Purged:
        """Repeat a request for some tasks, one job or an age until nothing of it is left."""
        count, age_ms, started_s = 0, request.older_than_ms, time.monotonic()
        while True:
            response = await self._sender.call_once(
                lambda s: s.scheduler.Purge, request, hint="raftctl task list"
            )
            purged = wire.decode_purged(response)
            if count and any(isinstance(error, errors.JobNotFound) for _, error in purged.refused):
                return m.Purged(count, ())  # the job was deleted with its last task
            count += purged.count
            if purged.count < PURGE_BATCH_SIZE or not all(map(is_job, request.ids)):
                return m.Purged(count, purged.refused)
            if not request.ids:  # leave out tasks that have ended meanwhile, or the loop might never end
                request.older_than_ms = age_ms + round((time.monotonic() - started_s) * 1000)

    async def cancel(self, *work: str | Future[Any]) -> list[m.Affected]:
        """Cancel tasks, jobs and calls; return for each how many tasks were cancelled.

        Pending tasks end at once. Running ones get SIGTERM, and SIGKILL if they do not end.

        Args:
            work: tasks (``t17``), jobs (``j3``), names, or futures that `call` returned.

        Raises:
            UnknownName: you have nothing with such a name.
            Rejected: a program keeps submitting work with such a name.
        """

        async def send(ids: Sequence[str]) -> Iterable[m.Affected]:
            response = await self._sender.call(lambda s: s.scheduler.Cancel, pb.CancelRequest(ids=ids))
            return map(wire.decode_affected, response.replies)

        targets = [item if isinstance(item, str) else item.task_id for item in work]
        unsent = {
            id(item): [m.Affected("", m.TaskState.CANCELLED, int(item.cancel()), None)]
            for item in work
            if not isinstance(item, str) and item.task_id is None
        }
        replies = iter(await selectors.cancel(self, [item for item in targets if item is not None], send))
        return [reply for item in work for reply in unsent.get(id(item)) or next(replies)]

    async def set_priority(self, *ids: str, priority: int) -> list[m.Affected]:
        """Change the priority of tasks and jobs that have not ended. Return for each how many tasks were changed.

        Running tasks continue. Their new priority counts if they return to the queue.

        Args:
            ids: tasks (``t17``), jobs (``j3``) and names.
            priority: tasks with a higher priority start first.

        Raises:
            InvalidRequest: the priority needs more than 32 bits.
        """
        try:
            request = pb.SetPriorityRequest(priority=priority)
        except ValueError as error:
            raise errors.InvalidRequest(f"{priority} is not a possible priority: {error}") from None
        return await self._update(lambda s: s.scheduler.SetPriority, request, ids)

    async def pause(self, *ids: str) -> list[m.Affected]:
        """Pause tasks, jobs and schedules. Return for each how many of its tasks have not ended.

        Within a moment, no further task starts. Running tasks go on. A schedule skips its times.
        """
        return await self._update(lambda s: s.scheduler.SetPaused, pb.SetPausedRequest(paused=True), ids)

    async def resume(self, *ids: str) -> list[m.Affected]:
        """End the pause of tasks, jobs and schedules. Return for each how many of its tasks have not ended."""
        return await self._update(lambda s: s.scheduler.SetPaused, pb.SetPausedRequest(paused=False), ids)

    async def _update(
        self, rpc: UnaryRpc[UpdateRequest, Any], request: UpdateRequest, targets: Iterable[str]
    ) -> list[m.Affected]:
        async def send(ids: Sequence[str]) -> Iterable[m.Affected]:
            request.ids[:] = ids
            response = await self._sender.call_once(rpc, request, hint="raftctl task list")
            return map(wire.decode_affected, response.replies)

        return await selectors.apply_to(self, targets, send)

    async def signal(self, task_id: str, name: str) -> None:
        """Send a signal to the program of a running `shell` task, and to the processes that it has started.

        Args:
            task_id: such as ``t17``.
            name: ``INT``, ``TERM``, ``HUP``, ``QUIT``, ``USR1`` or ``USR2``.

        Raises:
            NotRunning: the task does not run at the moment.
            InvalidRequest: the task is not a program, or the signal is unknown.
            TaskNotFound: there is no such task.
        """
        request = pb.SignalRequest(task_id=task_id, signal=name)
        await self._sender.call_once(
            lambda s: s.scheduler.Signal, request, hint=f"raftctl task info {task_id}"
        )

    async def keep_alive(self, client: str) -> float:
        """Tell the cluster that the program with this name (`Submission.client`) still runs.

        Call this again after the returned number of seconds. Otherwise the cluster cancels the program's tasks.
        """
        response = await self._sender.call(
            lambda s: s.scheduler.KeepAlive, pb.KeepAliveRequest(client=client)
        )
        return response.timeout_ms / 4000  # four calls in each timeout, because some of them may get lost

    # --- read ---------------------------------------------------------------------------------------------------------

    async def whoami(self) -> m.WhoAmI:
        """Return the role of this client, and the owner of the tasks that it submits."""
        response = await self._sender.call(lambda s: s.scheduler.WhoAmI, pb.WhoAmIRequest())
        return m.WhoAmI(response.role, response.owner)

    async def task(self, task_id: str, *, stale: bool = False) -> m.Task:
        """Return a task with its attempts.

        Args:
            task_id: such as ``t17``.
            stale: let any node answer, without asking the leader; the answer may be old.

        Raises:
            TaskNotFound: there is no such task, or the cluster has forgotten it.
        """
        return (await self._read_task(task_id, stale=stale))[0]

    async def _read_task(self, task_id: str, *, stale: bool = False) -> tuple[m.Task, int]:
        request = pb.GetRequest(task_id=task_id, options=pb.ReadOptions(stale=stale))
        response = await self._sender.call(lambda s: s.scheduler.Get, request)
        return wire.decode_task(
            response.task, wire.READ_INFO.from_message(response.read)
        ), response.read.applied_index

    async def _read_tasks(self, job_id: str, task_ids: Sequence[str]) -> tuple[list[m.Task], int]:
        """Return the tasks with these ids, or all tasks of a job, and the log index up to which they are current."""
        if job_id:
            request = pb.ListRequest(job_id=job_id, as_submitted=True)
            pages = [page async for page in paginate(self._sender, lambda s: s.scheduler.List, request)]
            tasks = [task for page in pages for task in wire.decode_tasks(page)]
            return tasks, min(page.read.applied_index for page in pages)
        semaphore = asyncio.Semaphore(MAX_CONCURRENT_READS)

        async def read_task(task_id: str) -> tuple[m.Task, int]:
            async with semaphore:
                return await self._read_task(task_id)

        results = await asyncio.gather(*(read_task(task_id) for task_id in task_ids))
        return [task for task, _ in results], min((index for _, index in results), default=0)

    async def job(self, job_id: str, *, stale: bool = False) -> m.Job:
        """Return a job.

        Args:
            job_id: such as ``j3``.
            stale: as in `task`.

        Raises:
            JobNotFound: there is no such job, or the cluster has forgotten it.
        """
        return (await self._read_job(job_id, stale=stale))[0]

    async def reused_tasks(self, job_id: str, *, stale: bool = False) -> dict[str, int | None]:
        """Return the earlier tasks that a job of ``--resume`` or of a retry reuses, with their indexes in it."""
        request = pb.GetJobRequest(job_id=job_id, options=pb.ReadOptions(stale=stale), with_reused=True)
        response = await self._sender.call(lambda s: s.scheduler.GetJob, request)
        return {task.task_id: task.index if task.HasField("index") else None for task in response.reused}

    async def current_task_ids(self, job_id: str, *, stale: bool = False) -> tuple[str, ...]:
        """Return the tasks of a job and those that it reuses, each replaced by its newest retry.

        They are in the order of their indexes. A task whose record was deleted is included, but may be out of order.
        """
        request = pb.GetJobRequest(job_id=job_id, options=pb.ReadOptions(stale=stale), with_task_ids=True)
        response = await self._sender.call(lambda s: s.scheduler.GetJob, request)
        return (
            tuple(f"t{number}" for number in response.task_ids)
            or wire.decode_job(response.job, response.read).task_ids
        )

    async def _read_job(self, job_id: str, *, stale: bool = False) -> tuple[m.Job, int]:
        request = pb.GetJobRequest(job_id=job_id, options=pb.ReadOptions(stale=stale))
        response = await self._sender.call(lambda s: s.scheduler.GetJob, request)
        return wire.decode_job(response.job, response.read), response.read.applied_index

    async def jobs(
        self,
        *,
        unfinished: bool = False,
        owner: str = "",
        limit: int | None = None,
        newest_first: bool = False,
        stale: bool = False,
    ) -> AsyncGenerator[m.Job, None]:
        """Yield jobs; more are fetched as you iterate.

        Args:
            unfinished: only jobs with pending or running tasks.
            owner: only jobs of this owner.
            limit: at most this many.
            newest_first: the latest first; otherwise the oldest.
            stale: as in `task`.
        """
        request = pb.ListJobsRequest(
            unfinished=unfinished, owner=owner, newest_first=newest_first, options=pb.ReadOptions(stale=stale)
        )
        async with aclosing(paginate(self._sender, lambda s: s.scheduler.ListJobs, request, limit)) as pages:
            async for page in pages:
                for message in page.jobs:
                    yield wire.decode_job(message, page.read)

    async def explain(self, task_id: str, *, stale: bool = False) -> m.Explanation:
        """Return why a task has not started or where it runs: what it waits for, and which nodes could run it.

        Raises:
            TaskNotFound: there is no such task, or the cluster has forgotten it.
        """
        request = pb.ExplainRequest(task_id=task_id, options=pb.ReadOptions(stale=stale))
        return wire.EXPLANATION.from_message(await self._sender.call(lambda s: s.scheduler.Explain, request))

    async def demand(
        self,
        slots: int = 1,
        *,
        labels: Mapping[str, str] | None = None,
        kinds: Iterable[str] = (),
        time_limit_ms: int = 0,
    ) -> m.Demand:
        """Return which tasks wait for a slot, and how many more workers with this many slots they would fill.

        Args:
            labels: those of such a worker, with ``mem`` and ``gpus`` if it has any.
            kinds: the kinds of tasks that it offers; empty for all.
            time_limit_ms: how long it runs; 0 for no limit.

        Raises:
            InvalidRequest: no node can have these slots or labels.
        """
        request = pb.GetDemandRequest(slots=slots, labels=labels, kinds=kinds, time_limit_ms=time_limit_ms)
        return wire.DEMAND.from_message(await self._sender.call(lambda s: s.scheduler.GetDemand, request))

    async def tasks(
        self,
        *,
        states: Iterable[m.TaskState | str] = (),
        job_id: str = "",
        name: str = "",
        name_pattern: str = "",
        search: str = "",
        max_age_ms: int | None = None,
        owner: str = "",
        task_ids: Sequence[str] | None = None,
        without_runs: bool = False,
        limit: int | None = None,
        newest_first: bool = False,
        stale: bool = False,
        source: FollowerReads | None = None,
    ) -> AsyncGenerator[m.Task, None]:
        """Yield tasks; more are fetched as you iterate.

        Args:
            states: only tasks in these states, such as ``"failed"`` or ``["pending", "running"]``.
            job_id: only the tasks of this job and those that it reuses, each replaced by its newest retry.
            name: only tasks with this name.
            name_pattern: only tasks whose name matches this. ``*`` stands for any text, and ``?`` for one character.
            search: only tasks whose title, values or reason contain this text, in any case. ``*`` stands for any text.
            max_age_ms: only tasks that were submitted at most this many milliseconds ago.
            owner: only tasks of this owner.
            task_ids: only these tasks. Those that do not exist are left out.
            without_runs: leave out the tasks that schedules have created.
            limit: at most this many.
            newest_first: the latest first; otherwise the oldest.
            stale: as in `task`.
            source: ask this follower (`from_follower`) and not the leader. The answer is stale.
        """
        if task_ids is not None and not task_ids:
            return  # in the request, no ids would mean all tasks
        request = pb.ListRequest(
            without_runs=without_runs,
            task_ids=task_ids,
            states=[wire.encode_state(state) for state in states],
            job_id=job_id,
            name=name,
            name_pattern=name_pattern,
            search=search,
            max_age_ms=max_age_ms,
            owner=owner,
            newest_first=newest_first,
            options=pb.ReadOptions(stale=stale or source is not None),
        )
        pages = paginate(source or self._sender, lambda s: s.scheduler.List, request, limit)
        async with aclosing(pages):
            async for page in pages:
                for task in wire.decode_tasks(page):
                    yield task

    async def status(self, *, stale: bool = False, recent_count: int = RECENT_COUNT) -> m.Status:
        """Return the state of the cluster: nodes, running tasks, queue.

        Args:
            stale: as in `task`.
            recent_count: the maximum number of ended tasks in the answer. It contains the latest ones.
        """
        request = pb.StatusRequest(options=pb.ReadOptions(stale=stale), recent_count=recent_count)
        return wire.decode_status(await self._sender.call(lambda s: s.scheduler.Status, request))

    async def cluster_view(
        self,
        *,
        timeout_s: float | None = None,
        recent_count: int = RECENT_COUNT,
        stale: bool = False,
        leader_timeout_s: float = LEADER_TIMEOUT_S,
    ) -> ClusterView:
        """Ask every node, and return the state of the cluster as far as nodes answer.

        Works without a leader; the answer is then marked as stale.

        Args:
            timeout_s: how long the leader may take to answer, in seconds.
            recent_count: the maximum number of ended tasks in the answer. It contains the latest ones.
            stale: do not ask the leader.
            leader_timeout_s: how long to wait for an election if there is no leader, in seconds.
        """
        timeout_s = self._sender.resolve_timeout(timeout_s)
        return await view_cluster(
            self._router, timeout_s, recent_count, stale=stale, leader_timeout_s=leader_timeout_s
        )

    # --- follow -------------------------------------------------------------------------------------------------------

    async def attempts(self, *, timeout_s: float | None = None) -> AttemptHistory:
        """Return all attempts of all tasks that the cluster keeps, in a compact form. Works without a leader.

        A follower sends them, so that the leader has no work. The latest changes may be missing: ``watch`` continues
        the list from its ``next_index`` on.
        """
        return await read_history(self._router, self._sender.resolve_timeout(timeout_s))

    def from_follower(self) -> FollowerReads:
        """Return an object that reads the state and the changes from a follower, so that the leader has no work."""
        return FollowerReads(self._router)

    def watch(
        self, *, from_index: int = 0, to_index: int = 0, job_id: str = "", task_id: str = ""
    ) -> AsyncGenerator[m.WatchBatch, None]:
        """Yield every change, in log order. If the node that sends the changes is lost, continue with another node.

        Args:
            from_index: the log index to start at; 0 starts with the next change.
            to_index: end after the changes of this log entry; 0 never ends.
            job_id: only changes of this job's tasks.
            task_id: only changes of this task.
        """
        return self._watcher.watch(from_index, WatchFilter(job_id, [task_id] if task_id else (), to_index))

    async def wait(
        self,
        task_ids: str | Iterable[str],
        *,
        job_id: str = "",
        timeout_s: float | None = None,
        on_ended: Callable[[m.Task], None] | None = None,
        on_interruption: Callable[[str], None] | None = None,
    ) -> list[m.Task]:
        """Wait until all tasks have ended; return them in the order of `task_ids`.

        With `job_id`, the result lacks those tasks of a cancelled job that had no record yet (`Job`).

        Args:
            task_ids: one or more tasks, jobs and names. A name means your newest submission with it, and all others
                that have not ended. Older ones that are being cancelled are not in the result.
            job_id: a job that has all of them in `Job.task_ids`. The cluster then sends fewer messages.
            timeout_s: how long to wait, in seconds; None waits forever.
            on_ended: called with each task when it ends; for a job in `task_ids`, when the job has ended.
            on_interruption: called with the reason when the connection to the cluster is lost. The client connects
                again, and the wait continues.

        Raises:
            WaitTimedOut: not all have ended in time; they continue.
            TaskNotFound, JobNotFound, UnknownName: one of them does not exist.
        """
        targets = [task_ids] if isinstance(task_ids, str) else list(task_ids)

        async def wait_tasks(raw_ids: Iterable[str]) -> list[m.Task]:
            ids, read = (
                [wire.canonical_id(task_id, "t") for task_id in raw_ids],
                partial(self._read_tasks, job_id),
            )
            finished = await self._watcher.wait_tasks(ids, job_id, read, on_ended, on_interruption)
            return [finished[task_id] for task_id in ids if task_id in finished]

        try:
            async with asyncio.timeout(timeout_s):
                if all(map(is_task_id, targets)):
                    return await wait_tasks(targets)
                if job_id:
                    raise errors.InvalidRequest(
                        "with job_id, wait takes only ids of tasks", "leave out job_id"
                    )
                wait_set = selectors.WaitSet(self, await selectors.resolve(self, targets, runs=True))
                tasks_by_id: dict[str, list[m.Task]] = {}
                while ids := await wait_set.next():
                    tasks_by_id |= {
                        task.task_id: [task] for task in await wait_tasks(filter(is_task_id, ids))
                    }
                    tasks_by_id |= {
                        ident: await self._wait_job_tasks(ident, on_ended) for ident in ids if is_job(ident)
                    }
        except TimeoutError:
            subject = targets[0] if len(targets) == 1 else f"{len(targets)} tasks"
            raise errors.WaitTimedOut(
                f"{subject} did not end within {timeout_s:g} s", f"raftctl wait {targets[0]}"
            ) from None
        return list(
            {task.task_id: task for ident in wait_set.counted for task in tasks_by_id[ident]}.values()
        )

    async def _wait_job_tasks(self, job_id: str, on_ended: Callable[[m.Task], None] | None) -> list[m.Task]:
        """Wait for a job, and return its tasks in the order of their indexes."""
        while True:  # a retry can begin between the requests
            job = await self.wait_job(job_id)
            ids = await self.current_task_ids(job_id)
            tasks_by_id = {task.task_id: task async for task in self.tasks(job_id=job_id)}
            if tasks_by_id.keys() <= set(ids) and all(task.state.terminal for task in tasks_by_id.values()):
                break
        if len(tasks_by_id) < job.total:  # a shorter list could look like a success
            message = (
                f"{job_id} has ended, but the cluster keeps only {len(tasks_by_id)} of its {job.total} tasks"
            )
            message += f": the others were never created, {errors.EVICTED}"
            raise errors.TaskNotFound(message, f"wait_job({job_id!r}), which returns the counts")
        if on_ended is not None:
            for task in tasks_by_id.values():
                on_ended(task)
        return [tasks_by_id[task_id] for task_id in ids]

    async def wait_job(self, job_id: str, *, timeout_s: float | None = None) -> m.Job:
        """Wait until all tasks of a job have ended, with retries and reused tasks; return the job.

        Args:
            job_id: such as ``j3``.
            timeout_s: how long to wait, in seconds; None waits forever.

        Raises:
            WaitTimedOut: not all have ended in time; they continue.
            JobNotFound: the job does not exist.
        """
        job_id = wire.canonical_id(job_id, "j")
        try:
            async with asyncio.timeout(timeout_s):
                return await self._watcher.wait_job(job_id, partial(self._read_job, job_id))
        except TimeoutError:
            raise errors.WaitTimedOut(
                f"{job_id} did not end within {timeout_s:g} s", f"raftctl wait {job_id}"
            ) from None

    async def result(self, task: m.Task | str, *, timeout_s: float | None = None) -> bytes:
        """Wait until a task has ended, and return the bytes of its result.

        Args:
            task: the task, its id, or a name for the newest one.
            timeout_s: how long to wait, in seconds; None waits forever.

        Raises:
            Refused: the task belongs to another owner, and this client may use only its own.
            TaskFailed: the task failed or was cancelled; the message says why.
            WaitTimedOut: the task has not ended in time; it continues.
            BlobNotFound, BlobDamaged: the result was stored as a blob, and no node has it any more.
            NotInBackup: the cluster was made from a backup without this result.
        """
        if isinstance(task, str) and is_job(task := await selectors.resolve_one(self, task, runs=True)):
            raise errors.InvalidRequest(
                f"{task} is a job, and each of its tasks has its own result",
                f"[client.result(task) for task in client.wait({task!r})]",
            )
        record = await self.task(task) if isinstance(task, str) else task
        wire.reject_hidden(record)
        if not record.state.terminal:
            [record] = await self.wait([record.task_id], timeout_s=timeout_s)
        if record.state is not m.TaskState.SUCCEEDED:
            suffix = f": {record.reason}" if record.reason else ""
            raise errors.TaskFailed(
                f"{record.task_id} {record.state}{suffix}", f"raftctl logs {record.task_id}"
            )
        if record.result is None:
            return b""
        if record.result.blob is not None:
            blob = record.result.blob
            with task_error_context(record.task_id):
                return await self.blob_get(blob.digest, size_bytes=blob.size_bytes)
        return record.result.inline or b""

    def logs(
        self,
        task_id: str,
        *,
        attempt: int = 0,
        follow: bool = False,
        consume: bool = False,
        on_interruption: Callable[[str], None] | None = None,
    ) -> AsyncGenerator[m.LogChunk, None]:
        """Yield what a task wrote to stdout and stderr.

        Args:
            task_id: such as ``t17``.
            attempt: the number of the attempt; 0 means the last one.
            follow: continue until the attempt ends.
            consume: read the complete output of a task that was submitted with `complete_output`. Only one program may
                do this. Its node deletes what this program has read. So ask for the next chunk only when you have dealt
                with the last one.
            on_interruption: called with the reason before each further try, if several tries to read have failed.
                It can raise an exception to give up.
        """
        request = pb.LogsRequest(task_id=task_id, attempt=attempt, follow=follow, consume=consume)
        return read_output(self._router, request, on_interruption)

    async def release_output(self, task_id: str, attempt: int) -> None:
        """Tell the node of an attempt that this client reads no more of its output.

        Call this if you stop reading ``logs(consume=True)`` early. Otherwise, a task with much output can pause for up
        to 10 minutes.

        Args:
            task_id: such as ``t17``.
            attempt: the number of the attempt, from 1 on.
        """
        request = pb.ConfirmOutputRequest(task_id=task_id, attempt=attempt, release=True)
        await self._sender.call(lambda s: s.scheduler.ConfirmOutput, request)

    # --- calls of functions -------------------------------------------------------------------------------------------

    async def futures(self, name: str) -> list[Future[Any]]:
        """Return the futures of your newest `map` with this name, in order. Any program may have started it.

        If a call was retried, its newest retry counts. If its record was deleted, its future raises `TaskNotFound`.
        With ``chunksize``, each future has the list of the results of one chunk.

        Raises:
            JobNotFound: you have no such map, or the cluster has forgotten it.
        """
        return await self._maps.find(name, (await self.whoami()).owner)

    async def gather(
        self,
        futures: Iterable[Future[Any]],
        *,
        return_exceptions: bool = False,
        timeout_s: float | None = None,
    ) -> list[Any]:
        """Wait for calls; return their results in the order of `futures`.

        Args:
            futures: what `call` or `map` returned.
            return_exceptions: return exceptions in the place of results. Otherwise, raise the first exception at once.
            timeout_s: how long to wait, in seconds; None waits forever.

        Raises:
            WaitTimedOut: not all have ended in time; they continue.
        """
        done = await wait_all(list(futures), return_exceptions=return_exceptions, timeout_s=timeout_s)
        return collect_results(done, return_exceptions=return_exceptions)

    def as_completed(
        self, futures: Iterable[Future[T]], *, timeout_s: float | None = None
    ) -> AsyncGenerator[Future[T], None]:
        """Yield each future when its call has ended.

        Raises:
            WaitTimedOut: not all have ended within `timeout_s` seconds; they continue.
        """
        return iter_completed(futures, timeout_s)
