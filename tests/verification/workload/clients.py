"""Workload clients that submit, resend, cancel, retry and read, and record every response.

Their random choices derive from the plan's seed. Clients also resend each other's requests, and cancel, retry, read and
depend on each other's tasks.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

from grpc import aio
from msgspec.structs import replace

from raftctl import AsyncClient, RaftExecutor
from raftctl.base.arguments import to_ms
from raftctl.client import models, wire
from raftctl.client.routing.rpc_errors import from_rpc_error
from raftctl.client.submission import Submission
from raftctl.discovery.endpoints import Endpoints
from raftd.errors import NotFound, RaftdError, Rejected, RequestIdConflict, Unavailable
from raftd.pb.scheduler_pb2 import GetTaskRequest
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.security.tls import TlsConfig, open_channel
from tests.verification.workload.history import (
    CANCEL,
    MAP,
    READ,
    RECORD,
    RESULT,
    RETRY,
    SUBMIT,
    WATCH,
    History,
    TaskView,
)

RPC_TIMEOUT_S = 4.0
"""How long a client waits for a response before retrying or moving on."""
RESULT_TIMEOUT_S = 60.0
MAP_COUNT = 3_000
MAP_PAUSE_S = 1.0
CHANNEL_OPTIONS = (("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 500))
MAX_BACKLOG = 30
"""Clients stop submitting while this many tasks are unfinished.

Otherwise most tasks would stay queued for the whole run and test nothing.
"""

DURATIONS_MS = ((60, (0, 0)), (25, (50, 300)), (10, (1_000, 2_500)), (5, (7_000, 9_000)))
"""Weights and ranges of task durations; some tasks outlive a lease."""
DEPENDENCY_PROBABILITY = 0.3
"""Fraction of requests with dependencies."""
SIZES = ((16, 0), (2, 6_000), (2, 60_000), (1, 250_000))
"""Weights and sizes of inputs and results. Those above 4096 bytes are stored outside the log."""


@dataclass(slots=True)
class Request:
    """A request that has been sent at least once.

    Attributes:
        task_ids, job_id: empty until the request is acknowledged.
    """

    submission: Submission
    task_ids: tuple[str, ...] = ()
    job_id: str = ""

    @property
    def request_id(self) -> str:
        return self.submission.request_id

    @property
    def count(self) -> int:
        """Return how many tasks the request creates."""
        array = self.submission.array
        return 1 if array is None else array.size

    def params(self) -> dict[str, Any]:
        """Return the request parameters that the audit needs."""
        submission = self.submission
        _, duration_ms, failing, dying, result_bytes = submission.args
        after = [[dependency.id, str(dependency.condition)] for dependency in submission.after]
        return {
            "count": self.count,
            "content": f"{submission.kind} {' '.join(submission.args[1:])} x{self.count} after {after}",
            "after": after,
            "duration_ms": int(duration_ms),
            "failing": int(failing),
            "dying": int(dying),
            "result_bytes": int(result_bytes),
            "retries": submission.retries,
            "run_timeout_ms": to_ms(submission.run_timeout),
            "max_failures": submission.max_failures or 0,
        }


@dataclass(slots=True)
class SharedState:
    """State shared by all clients in a run."""

    seed: int
    endpoints: Endpoints
    ledger: str
    history: History
    pause_s: float
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    requests: list[Request] = field(default_factory=list)
    finished: set[str] = field(default_factory=set)
    unsuccessful: list[models.Task] = field(default_factory=list)
    """The failures and cancellations that `watch` has observed, oldest first."""

    def acknowledged(self) -> list[Request]:
        """Return the acknowledged requests."""
        return [request for request in self.requests if request.task_ids]

    def track(self, task: models.Task) -> None:
        """Record a task's new state."""
        if task.state.terminal:
            self.finished.add(task.task_id)
        else:
            self.finished.discard(task.task_id)
        if task.state in (models.TaskState.FAILED, models.TaskState.CANCELLED):
            self.unsuccessful.append(task)

    def backlog(self) -> int:
        """Return the number of unfinished tasks, as observed by `watch`."""
        return sum(len(request.task_ids) for request in self.requests) - len(self.finished)


class Client:
    """Sends random requests until `SharedState.stopping` is set and its last request has completed."""

    def __init__(self, shared: SharedState, number: int) -> None:
        self._shared = shared
        self._name = f"c{number}"
        self._rng = Random(f"{shared.seed}/{self._name}")
        self._request_count = 0
        self._channels: dict[str, aio.Channel] = {}

    async def run(self) -> None:
        """Send requests sequentially, with random think times."""
        rng = self._rng
        stopping = self._shared.stopping
        try:
            async with AsyncClient(self._shared.endpoints, timeout=RPC_TIMEOUT_S) as client:
                while not stopping.is_set():
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(rng.expovariate(1 / self._shared.pause_s)):
                            await stopping.wait()
                    await self._send_random_request(client, rng.randrange(100))
        finally:
            await asyncio.gather(*(channel.close() for channel in self._channels.values()))

    async def _send_random_request(self, client: AsyncClient, roll: int) -> None:
        acknowledged = self._shared.acknowledged()
        # Favor recent requests, whose tasks are still changing.
        recent = acknowledged[-20:] if self._rng.random() < 0.8 else acknowledged
        if recent and roll < 40 and self._shared.backlog() >= MAX_BACKLOG:
            roll = 60  # the backlog is full: read instead of submitting
        if not recent or roll < 40:
            first = self._new_submission(recent)
            similar = [self._new_mergeable_submission(first) for _ in range(self._rng.choice((0, 0, 0, 2)))]
            requests = [Request(submission) for submission in (first, *similar)]
            self._shared.requests += requests
            await asyncio.gather(*(self._submit(client, request) for request in requests))
        elif roll < 48:
            # Resend any client's request, possibly concurrently with the original. It must take effect only once.
            await self._submit(client, self._rng.choice(self._shared.requests[-20:]))
        elif roll < 50:
            await self._submit_conflicting(client, self._rng.choice(recent))
        elif roll < 60:
            await self._cancel(client, self._rng.choice(recent))
        elif roll < 80:
            await self._read(client, self._rng.choice(self._rng.choice(recent).task_ids))
        elif roll < 90 and self._shared.unsuccessful:
            await self._retry(client, self._rng.choice(self._shared.unsuccessful[-10:]))
        else:
            await self._read_job(client, [request for request in recent if request.job_id])

    # --- requests -----------------------------------------------------------------------------------------------------

    def _new_submission(self, candidates: Sequence[Request]) -> Submission:
        rng = self._rng
        self._request_count += 1
        min_ms, max_ms = _weighted_choice(rng, DURATIONS_MS)
        failing = rng.choice((0, 0, 0, 0, 0, 1, 2))
        dying = rng.choice((0,) * 12 + (1,))
        array = max_failures = None
        if rng.random() < 0.15:
            array = range(rng.randrange(2, 8))
            max_failures = rng.choice((None, None, 1))
        duration_ms = rng.randint(min_ms, max_ms)
        size = _weighted_choice(rng, SIZES)
        numbers = (duration_ms, failing, dying, size)
        return Submission(
            rng.choice(("workload",) * 7 + ("workload-isolated",)),
            (self._shared.ledger, *map(str, numbers)),
            stdin=(b"%d." % size * size)[:size],
            priority=rng.choice((0, 0, 0, 5)),
            retries=rng.choice((0, 1, 3)),
            backoff=models.Backoff(20, 500),
            run_timeout=rng.choice((0,) * 9 + (1.5,)),
            array=array,
            max_failures=max_failures,
            after=self._choose_dependencies(candidates),
            request_id=f"{self._name}-{self._request_count}",
        )

    def _new_mergeable_submission(self, first: Submission) -> Submission:
        """Return a submission with different arguments and payload that the leader can merge with `first`."""
        variant = self._new_submission(())
        return replace(first, args=variant.args, stdin=variant.stdin, request_id=variant.request_id)

    def _choose_dependencies(self, candidates: Sequence[Request]) -> tuple[models.Dependency, ...]:
        """Choose dependencies among recently acknowledged requests, which may be pending, running or finished."""
        rng = self._rng
        if not candidates or rng.random() >= DEPENDENCY_PROBABILITY:
            return ()
        dependencies: dict[str, models.Dependency] = {}
        for request in rng.sample(candidates, min(len(candidates), rng.choice((1, 1, 2, 3)))):
            whole_job = bool(request.job_id) and rng.random() < 0.5
            target = request.job_id if whole_job else rng.choice(request.task_ids)
            dependencies[target] = models.Dependency(
                target, rng.choice((models.Condition.OK, models.Condition.ANY))
            )
        return tuple(dependencies.values())

    async def _submit(self, client: AsyncClient, request: Request) -> None:
        """Resend the request with the same id until it is acknowledged."""
        while True:
            invoked_ns = time.monotonic_ns()
            try:
                accepted = await client.submit(request.submission)
            except RaftdError as error:
                self._record(SUBMIT, request.request_id, invoked_ns, params=request.params(), error=error)
                continue
            task_ids = accepted.task_ids or (accepted.task_id,)
            response = {
                "task_ids": task_ids,
                "job_id": accepted.job_id,
                "fresh": not accepted.duplicate,
            }
            self._record(SUBMIT, request.request_id, invoked_ns, params=request.params(), response=response)
            request.task_ids, request.job_id = task_ids, accepted.job_id
            return

    async def _submit_conflicting(self, client: AsyncClient, original: Request) -> None:
        """Reuse an acknowledged request's id for a different request, which the cluster must reject."""
        request = Request(
            Submission("workload", (self._shared.ledger, "1", "0", "0", "1"), request_id=original.request_id)
        )
        invoked_ns = time.monotonic_ns()
        try:
            accepted = await client.submit(request.submission)
        except RequestIdConflict:
            response: dict[str, Any] = {"conflict": True}
        except Unavailable as error:
            self._record(SUBMIT, original.request_id, invoked_ns, params=request.params(), error=error)
            return
        else:
            response = {"task_ids": [accepted.task_id], "job_id": "", "fresh": not accepted.duplicate}
        self._record(SUBMIT, original.request_id, invoked_ns, params=request.params(), response=response)

    async def _cancel(self, client: AsyncClient, request: Request) -> None:
        whole_job = bool(request.job_id) and self._rng.random() < 0.5
        target = request.job_id if whole_job else self._rng.choice(request.task_ids)
        invoked_ns = time.monotonic_ns()
        try:
            [cancelled] = await client.cancel(target, missing_ok=True)
        except RaftdError as error:
            self._record(CANCEL, target, invoked_ns, error=error)
            return
        if isinstance(cancelled.error, NotFound):
            self._record(CANCEL, target, invoked_ns, response={"not_found": True})
        elif cancelled.error is not None:
            raise AssertionError(f"cancel of {target}: {cancelled.error}")
        else:
            self._record(
                CANCEL, target, invoked_ns, response={"state": None if whole_job else cancelled.state}
            )

    async def _retry(self, client: AsyncClient, task: models.Task) -> None:
        """Retry a task or its job, resending the request until a response arrives.

        The request id depends only on the target, so clients also resend each other's retries, even after the task has
        finished again.
        """
        target = task.job_id if task.job_id and self._rng.random() < 0.5 else task.task_id
        params = {"request_id": f"retry-{target}"}
        while True:
            invoked_ns = time.monotonic_ns()
            try:
                [requeued] = await client.retry(target, request_id=params["request_id"])
                response: dict[str, Any] = {"requeued_count": requeued.requeued_count}
            except Rejected as error:
                response = {"rejected": str(error)}
            except RaftdError as error:
                self._record(RETRY, target, invoked_ns, params=params, error=error)
                continue
            self._record(RETRY, target, invoked_ns, params=params, response=response)
            return

    async def _read(self, client: AsyncClient, task_id: str) -> None:
        invoked_ns = time.monotonic_ns()
        try:
            if self._rng.random() < 0.5:
                task = await client.task(task_id)
            else:
                task = await self._read_at(self._rng.choice(self._shared.endpoints.addresses)[1], task_id)
        except NotFound:
            self._record(READ, task_id, invoked_ns, response={"not_found": True})
        except Unavailable as error:
            self._record(READ, task_id, invoked_ns, error=error)
        else:
            self._record(READ, task_id, invoked_ns, response={}, tasks=(TaskView.from_task(task),))

    async def _read_at(self, address: str, task_id: str) -> models.Task:
        """Read a task from a specific node. The SDK would use the leader, but follower reads must be correct too."""
        channel = self._channels.get(address)
        if channel is None:
            tls = TlsConfig(self._shared.endpoints.certificates.encode())
            channel = self._channels[address] = open_channel(address, CHANNEL_OPTIONS, tls)
        metadata = (("authorization", f"Bearer {self._shared.endpoints.token}"),)
        try:
            response = await SchedulerStub(channel).GetTask(
                GetTaskRequest(task_id=task_id), timeout=RPC_TIMEOUT_S, metadata=metadata
            )
        except aio.AioRpcError as error:
            raise from_rpc_error(error, address) from error
        return wire.decode_task(response.task)

    async def _read_job(self, client: AsyncClient, requests: Sequence[Request]) -> None:
        if not requests:
            return
        job_id = self._rng.choice(requests).job_id
        invoked_ns = time.monotonic_ns()
        try:
            tasks = [TaskView.from_task(task) async for task in client.tasks(job=job_id)]
        except Unavailable as error:
            self._record(READ, job_id, invoked_ns, error=error)
        else:
            self._record(READ, job_id, invoked_ns, response={}, tasks=tuple(tasks))

    def _record(
        self,
        kind: str,
        subject: str,
        invoked_ns: int,
        *,
        params: dict[str, Any] | None = None,
        response: dict[str, Any] | None = None,
        tasks: tuple[TaskView, ...] = (),
        error: RaftdError | None = None,
    ) -> None:
        """Record an RPC with its response or, if its outcome is unknown, with the error."""
        if error is not None:
            if not isinstance(error, Unavailable):
                raise AssertionError(f"{kind} {subject}: {error}") from error
            params = {**(params or {}), "error": f"{type(error).__name__}: {error}"}
        self._shared.history.record(
            self._name, kind, subject, invoked_ns, params=params, response=response, tasks=tasks
        )


async def map_in_chunks(shared: SharedState) -> None:
    """Repeatedly ``map`` a fast function and check the results, until `SharedState.stopping` is set.

    These ``python`` tasks are omitted from the history.
    """
    numbers = range(MAP_COUNT)
    with RaftExecutor(cluster=shared.endpoints, priority=10) as executor:
        while not shared.stopping.is_set():
            invoked_ns = time.monotonic_ns()
            results = await asyncio.to_thread(lambda: list(executor.map(hex, numbers)))
            assert results == list(map(hex, numbers)), "map returned wrong results"
            shared.history.record("mapper", MAP, "", invoked_ns, response={})
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(shared.stopping.wait(), MAP_PAUSE_S)


async def applied_index(shared: SharedState) -> int:
    """Return the cluster's applied index."""
    async with AsyncClient(shared.endpoints, timeout=RESULT_TIMEOUT_S) as client:
        return (await client.status(recent_count=0)).read.applied_index


async def watch(shared: SharedState, since: int) -> None:
    """Record all task changes after this log index, until cancelled."""
    async with AsyncClient(shared.endpoints, timeout=RPC_TIMEOUT_S) as client:
        async for batch in client.watch(from_index=since):
            now_ns = time.monotonic_ns()
            if batch.gap or batch.interruption is not None:
                response = {"gap": batch.gap, "interruption": batch.interruption or ""}
                shared.history.record("watch", WATCH, "", now_ns, response=response)
            for change in batch.events:
                if change.task is not None and change.task.kind != "python":
                    shared.track(change.task)
                    response = {"index": change.index, "type": change.type}
                    views = (TaskView.from_task(change.task),)
                    shared.history.record(
                        "watch", WATCH, change.task.task_id, now_ns, response=response, tasks=views
                    )


async def find_leader(shared: SharedState) -> str:
    """Return the leader's name, or an empty string if none is found within a second."""
    async with AsyncClient(shared.endpoints, timeout=1.0) as client:
        try:
            return (await client.status(recent_count=0)).leader or ""
        except Unavailable:
            return ""


async def read_final_state(shared: SharedState) -> None:
    """Record every task's final state, and the result of each successful task."""
    async with AsyncClient(shared.endpoints, timeout=RESULT_TIMEOUT_S) as client:
        invoked_ns = time.monotonic_ns()
        tasks = [task async for task in client.tasks() if task.kind != "python"]
        views = tuple(map(TaskView.from_task, tasks))
        shared.history.record("auditor", RECORD, "", invoked_ns, response={}, tasks=views)
        for task in tasks:
            if task.state is models.TaskState.SUCCEEDED:
                result = await client.result(task)
                response = {"result": result.decode()}
                shared.history.record("auditor", RESULT, task.task_id, time.monotonic_ns(), response=response)


def _weighted_choice(rng: Random, choices: Iterable[tuple[int, Any]]) -> Any:
    weights, values = zip(*choices, strict=True)
    return rng.choices(values, weights)[0]
