"""Simulated clients that submit, cancel and read, retry with the same request id, and record every reply.

A real client sends a request id's age, which ``raftd.services.scheduler.service`` converts to a creation time on the
cluster clock. Simulated clients do that conversion themselves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING, TypeVar, cast

from msgspec.structs import replace

from raftd.errors import NoLeader, NotLeader, OutcomeUnknown, RaftdError, TooManyUncommitted
from raftd.node.clock import START_MS
from raftd.scheduler.rules.request_ids import created_ms, graph_digest, request_digest, retry_digest
from raftd.scheduler.rules.submit_batching import merge_submits, split_replies
from raftd.scheduler.state.commands import (
    Cancel,
    Collect,
    Command,
    GraphEdge,
    GraphTask,
    Purge,
    Release,
    Retry,
    SetPaused,
    Submit,
    SubmitGraph,
)
from raftd.scheduler.state.model import Condition, Dependency, Schedule, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, Rejection, Reply
from raftd.scheduler.state.uncollected import list_delivered_files
from raftd.spec.arrays import ArrayRange, Parameter
from raftd.spec.editions import Edition
from raftd.spec.file_names import LAYER_PREFIX, PROJECT, PROJECT_PART_PREFIX
from raftd.spec.limits import INLINE_PAYLOAD_BYTES
from raftd.spec.reasons import Reason
from raftd.spec.records import Backoff, BlobRef
from raftd.spec.resources import Resources
from raftd.spec.retention import Part
from tests.verification.sim.clock import EPOCH_MS
from tests.verification.sim.loop import sleep
from tests.verification.sim.network import Host
from tests.verification.sim.reference_scheduler import ModelViolation
from tests.verification.sim.settings_operator import LABELS

if TYPE_CHECKING:
    from tests.verification.sim.machine import SimulatedNode
    from tests.verification.sim.world import SimulatedWorld

T = TypeVar("T")

RPC_TIMEOUT_S = 3.0
MAX_BACKOFF_S = 5.0
ENDLESS_MS = 3_600_000
RESOURCE_REQUESTS = (
    Resources(3072),
    Resources(8192),
    Resources(0, 500),
    Resources(1024, 1000),
    Resources(0, 2000, (("db", 2),)),
    Resources(limits=(("db", 2),)),
    Resources(limits=(("db", 2), ("lock", 1))),
    Resources(limits=(("lock", 1),)),
)


class Client:
    """Sends random requests to a simulated cluster."""

    def __init__(self, world: SimulatedWorld, client_id: int) -> None:
        self._world = world
        self._client_id = client_id
        self._rng = Random(f"{world.plan.seed}/client/{client_id}")
        self._parent_rng = Random(f"{world.plan.seed}/parents/{client_id}")  # keeps other choices stable
        self._checkpoint_rng = Random(f"{world.plan.seed}/resume/{client_id}")  # likewise
        self._release_rng = Random(f"{world.plan.seed}/release/{client_id}")  # likewise
        self._collection_rng = Random(f"{world.plan.seed}/collect/{client_id}")  # likewise
        self._project_rng = Random(f"{world.plan.seed}/project/{client_id}")  # likewise
        self._delivery_rng = Random(f"{world.plan.seed}/delivery/{client_id}")  # likewise
        self._request_count = 0
        self._created_s: dict[str, float] = {}
        """Request id -> creation time, for ids that are sent with their age."""
        self._target = self._rng.choice(world.store_ids)
        self._accepted: list[tuple[Submit | SubmitGraph | Retry, Accepted]] = []
        self._last_read_term = 0

    async def run(self, until_s: float) -> None:
        """Send requests until the deadline, then wait for those still in flight."""
        in_flight: list[asyncio.Task[None]] = []
        while self._world.loop.time() < until_s:
            await sleep(self._rng.expovariate(4.0))
            if len(in_flight) >= self._world.plan.outstanding:
                await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
            in_flight = [task for task in in_flight if not task.done()]
            for _ in range(self._rng.choice((1, 1, 3))):
                in_flight.append(asyncio.create_task(self._send_random_request()))
        await asyncio.gather(*in_flight)

    async def run_long_tasks(self, until_s: float) -> None:
        """Submit one endless task per node, and cancel them at the deadline."""
        # A retry delay would hide that a task was requeued slightly too early.
        spec = TaskSpec("sleep", (str(ENDLESS_MS),), backoff=Backoff(0, 0))
        for _ in range(self._world.plan.nodes):
            await self._submit(Submit(self._new_id(), request_digest(spec), 0, spec))
        await sleep(max(0.0, until_s - self._world.loop.time()))
        for _, accepted in self._accepted:
            await self._propose(Cancel(accepted.first_task_id))

    async def _send_random_request(self) -> None:
        if (release := self._new_release()) is not None:
            await self._propose(release, retry_rejections=False)
            self._world.trace.count("call released")
        await self._use_shared_directory()
        roll = self._rng.randrange(10)
        if (retry := self._new_checkpoint_retry()) is not None:
            await self._submit(retry, retry_rejections=False)
        elif self._world.plan.job_control and self._rng.random() < 0.35:
            await self._send_job_control()
        elif self._world.plan.constraints and self._rng.random() < 0.3:
            await self._send_graph_retry_or_purge()
        elif roll < 1:
            await self._submit_similar()
        elif roll < 5:
            await self._submit(self._new_submission())
        elif roll < 7:
            await self._read()
            await self._collect()
        elif roll < 8 and self._accepted:
            await self._cancel()
        elif self._accepted:
            await self._resend()

    async def _use_shared_directory(self) -> None:
        """Sometimes submit a call with a stored blob as its layer, or release the files that such calls returned."""
        host, rng = self._world.machines[self._target - 1].host, self._delivery_rng
        if host is None or host.state.format < 12 or not host.state.blobs or rng.random() < 0.85:
            return
        tasks = filter(None, (host.state.tasks.get(accepted.first_task_id) for _, accepted in self._accepted))
        if ids := tuple(task.id for task in tasks if list_delivered_files(task)):
            await self._propose(
                rng.choice((Release(ids), Release(delivered_ids=ids))), retry_rejections=False
            )
        digests = sorted(record.ref.digest for record in host.state.blobs.values())
        if digests and rng.random() < 0.5:
            files = ((f"{LAYER_PREFIX}1", rng.choice(digests)),)
            spec = TaskSpec("sleep", ("20",), files=files, edition=Edition.V2)
            await self._submit(Submit(self._new_id(), request_digest(spec), 0, spec), retry_rejections=False)

    async def _collect(self) -> None:
        """Sometimes collect a part of the tasks of a submission, as a member that may lag has them."""
        host, rng = self._world.machines[self._target - 1].host, self._collection_rng
        if (
            host is not None
            and host.state.indexes.uncollected.by_owner
            and self._accepted
            and rng.random() < 0.3
        ):
            tasks = filter(None, map(host.state.tasks.get, rng.choice(self._accepted)[1].task_ids))
            command = Collect(tuple((task.id, task.changed_index) for task in tasks), rng.choice(list(Part)))
            await self._propose(command, retry_rejections=False)

    async def _send_graph_retry_or_purge(self) -> None:
        """Submit a task graph, retry a task or purge finished tasks."""
        roll = self._rng.randrange(10)
        if roll < 6:
            await self._submit(self._new_graph())
        elif not self._accepted:
            await self._submit(self._new_submission())
        elif roll < 8:
            task_id = self._rng.choice(self._rng.choice(self._accepted)[1].task_ids)
            request_id = self._new_id()
            retry = Retry(task_id, request_id, retry_digest(task_id), 0)
            await self._submit(retry, retry_rejections=False)
        else:
            await self._propose(self._new_purge(), retry_rejections=False)

    async def _send_job_control(self) -> None:
        """Pause, retry or build on a recent job, or submit a job array or a schedule."""
        rng = self._rng
        jobs = [(accepted.job_id, accepted.task_ids) for _, accepted in self._accepted if accepted.job_id]
        roll = rng.randrange(12)
        if roll < 2 or not jobs:
            array = self._new_array(3, rng.choice((0, 0, 2)), max_running=roll % 3)
            await (self._extend_sweep(array) if roll % 2 else self._submit_new(array))
            return
        job_id, task_ids = rng.choice(jobs[-4:])
        if roll < 4:
            await self._pause(SetPaused(True, job_id=job_id))
        elif roll < 5:
            await self._pause(SetPaused(True, self._accepted[-1][1].first_task_id))
        elif roll < 6:
            await self._retry_job(job_id)
        elif roll < 8:
            await self._interrupt_pipeline(job_id)
        elif roll < 9:
            await self._submit_new(
                self._new_array(len(task_ids), max_running=job_id % 3),
                Dependency(job_id, True, Condition.EACH),
            )
        elif roll < 10:
            target, is_job = rng.choice(((job_id, True), (task_ids[0], False)))
            await self._submit_new(None, Dependency(target, is_job, Condition.FAILED))
        elif roll < 11:
            await self._propose(Cancel(job_id=job_id), retry_rejections=False)
        else:
            await self._schedule()

    async def _retry_job(self, job_id: int) -> None:
        roll, host = self._rng.random(), self._world.machines[self._target - 1].host
        memory_mib = 1024 if roll < 0.1 else 0
        run_timeout_ms = 60_000 if roll > 0.85 and host is not None and host.state.format >= 10 else None
        digest = retry_digest(None, job_id, memory_mib, run_timeout_ms=run_timeout_ms)
        retry = Retry(None, self._new_id(), digest, 0, job_id, memory_mib, run_timeout_ms=run_timeout_ms)
        await self._submit(retry, retry_rejections=False)

    async def _interrupt_pipeline(self, job_id: int) -> None:
        """Cancel a job, add a downstream stage and retry the job. Independent requests rarely requeue a dependent."""
        await self._propose(Cancel(job_id=job_id), retry_rejections=False)
        await self._submit_new(self._new_array(3), Dependency(job_id, True, Condition.OK))
        await self._retry_job(job_id)
        await self._replace_upload()

    async def _replace_upload(self) -> None:
        """Submit a job with one stored blob as its input, cancel it, and retry it with another.

        If the blob is a project, cancel only the first task, so that the others are pending or running.
        """
        host = self._world.machines[self._target - 1].host
        if host is None or host.state.format < 9:
            return
        digests = sorted(record.ref.digest for record in host.state.blobs.values())
        if len(digests) < 2:
            return
        is_project = host.state.format >= 12 and self._project_rng.random() < 0.5
        name = PROJECT if is_project else "script"
        old: tuple[tuple[str, str], ...]
        new: tuple[tuple[str, str], ...]
        old, new = [((name, digest),) for digest in self._rng.sample(digests, 2)]
        spec, array = replace(self._new_spec(), files=old, delay_ms=1_500), self._new_array(3)
        if is_project and spec.behaviour.splits_uploads:  # the retry replaces the project's part too
            part = f"{PROJECT_PART_PREFIX}0/"
            old, new = ((part, digests[0]), *old), ((part, digests[-1]), *new)
        own = [(f"{index}//part", digest) for index, digest in zip(array.indexes, digests, strict=False)]
        spec = replace(spec, files=(*own, *old))
        if is_project and spec.behaviour.records_origin:
            spec = replace(spec, version=f"+{old[0][1][:8]}", command_line=("run", "--project .", "train"))
        command = Submit(self._new_id(), request_digest(spec, array), 0, spec, array)
        reply = await self._propose(command, retry_rejections=False)
        self._record_reply(command, reply)
        if isinstance(reply, Accepted):
            cancel = Cancel(reply.first_task_id) if is_project else Cancel(job_id=reply.job_id)
            await self._propose(cancel, retry_rejections=False)
            digest = retry_digest(None, reply.job_id, files=new)
            retry = Retry(None, self._new_id(), digest, 0, reply.job_id, files=new)
            if is_project:
                await sleep(self._project_rng.choice((0, 1.6)))
                retry = replace(retry, replaces_project=True, project_changes=("train.py",), resume=True)
                retry = replace(retry, version=f"+{new[0][1][:8]}" if spec.behaviour.records_origin else "")
            await self._submit(retry, retry_rejections=False)

    async def _submit_new(self, array: ArrayRange | None, *after: Dependency) -> None:
        spec = self._new_spec()
        await self._submit(Submit(self._new_id(), request_digest(spec, array, after), 0, spec, array, after))

    async def _extend_sweep(self, array: ArrayRange) -> None:
        """Extend the sweep that all clients share, as a member that may lag has it."""
        host = self._world.machines[self._target - 1].host
        if host is None or host.state.format < 13:
            await self._submit_new(array)
            return
        spec = replace(self._new_spec(), name="sweep")
        newest = host.state.names.newest_of(spec.name, spec.owner)
        job_ids = () if newest is None or newest.superseded else host.state.sweeps.get_jobs(newest.id)
        if not job_ids:  # it omits its first combination, as the command that repeats one task does
            parameter = Parameter("n", tuple(map(str, range(array.last_index + 2))))
            array = replace(array, first_index=1, last_index=array.last_index + 1, parameters=(parameter,))
        array = replace(array, checks_name=True, extends=tuple(job_ids))
        command = Submit(self._new_id(), request_digest(spec, array), 0, spec, array)
        await self._submit(command, retry_rejections=False)

    async def _pause(self, command: SetPaused) -> None:
        """Pause tasks, and usually resume them soon. ``SettingsOperator`` resumes the rest after the faults stop."""
        await self._propose(command)
        if self._rng.random() < 0.8:
            await sleep(self._rng.choice((0.0, 0.2, 1.5)))
            await self._propose(replace(command, paused=False))

    async def _schedule(self) -> None:
        """Submit or replace a schedule that fires every second. Sometimes pause it or trigger it manually."""
        spec = replace(self._new_spec(), cron="* * * * * *", timezone="UTC", delay_ms=0, name="tick")
        wall_ms = EPOCH_MS + int(self._world.loop.time()) * 1000
        schedule = Schedule(last_wall_ms=wall_ms, next_wall_ms=wall_ms + 1000)
        command = Submit(
            self._new_id(), request_digest(spec, None, ()), 0, spec, schedule=schedule, replaces=True
        )
        reply = await self._propose(command)
        self._record_reply(command, reply)
        if isinstance(reply, Accepted) and self._rng.random() < 0.5:
            await self._pause(SetPaused(True, reply.first_task_id))
        if isinstance(reply, Accepted) and self._rng.random() < 0.5:
            task_id = reply.first_task_id
            await self._submit(
                Retry(task_id, self._new_id(), retry_digest(task_id), 0), retry_rejections=False
            )

    # Requests.

    def _new_id(self) -> str:
        self._request_count += 1
        request_id = f"c{self._client_id}-{self._request_count}"
        if self._rng.random() < 0.5:
            self._created_s[request_id] = self._world.loop.time()
        return request_id

    def _new_submission(self) -> Submit:
        rng = self._rng
        request_id = self._new_id()
        spec = self._with_parent(self._new_spec())
        array = self._new_array(rng.randrange(2, 7), rng.choice((0, 0, 1))) if rng.random() < 0.15 else None
        after = self._new_dependencies() if self._world.plan.constraints and rng.random() < 0.3 else ()
        digest = request_digest(spec, array, after)
        return Submit(request_id, digest, 0, spec, array, after)

    def _with_parent(self, spec: TaskSpec) -> TaskSpec:
        """Sometimes make a task the nested call of a running attempt, which may end before the call arrives."""
        host = self._world.machines[self._target - 1].host
        if host is None or host.state.format < 9 or self._parent_rng.random() < 0.6:
            return spec
        running = [task_id for node in host.state.nodes.values() for task_id in node.occupants]
        if not running:
            return spec
        parent = host.state.tasks[self._parent_rng.choice(running)]
        return replace(spec, parent_id=parent.id, parent_attempt=parent.attempts[-1].number)

    def _new_checkpoint_retry(self) -> Retry | None:
        """Sometimes retry an unsuccessful task that has a checkpoint, or its job. Random retries rarely hit one."""
        rng, host = self._checkpoint_rng, self._world.machines[self._target - 1].host
        if host is None or rng.random() < 0.8:
            return None
        tasks = [host.state.tasks[task_id] for task_id in host.state.indexes.checkpointed]
        if not (tasks := [task for task in tasks if task.state.unsuccessful]):
            return None
        task, fresh = rng.choice(tasks), rng.random() < 0.4
        task_id, job_id = (None, task.job_id) if task.job_id and rng.random() < 0.5 else (task.id, None)
        digest = retry_digest(task_id, job_id, fresh=fresh)
        return Retry(task_id, self._new_id(), digest, 0, job_id, fresh=fresh)

    def _new_release(self) -> Release | None:
        """Sometimes release the finished calls that have blob results. Other tasks may be storing the same contents."""
        host = self._world.machines[self._target - 1].host
        if host is None or host.state.format < 12 or self._release_rng.random() < 0.7:
            return None
        ids = [accepted.first_task_id for _, accepted in self._accepted if accepted.job_id is None]
        tasks = filter(None, map(host.state.tasks.get, ids))
        ids = [task.id for task in tasks if isinstance(task.result, BlobRef) and not task.released]
        return Release(tuple(ids)) if ids else None

    def _new_array(self, size: int, max_failures: int = 0, max_running: int = 0) -> ArrayRange:
        """Return an array of at most ``array_window`` tasks, because the reference model omits unmaterialized tasks."""
        return ArrayRange(
            0, min(size, self._world.plan.settings.array_window) - 1, max_failures, max_running=max_running
        )

    def _new_spec(self) -> TaskSpec:
        rng = self._rng
        kind = rng.choice(("noop", "noop", "sleep", "sleep", "fail"))
        spec = TaskSpec(
            kind=kind,
            args=(str(rng.choice((20, 200, self._world.plan.max_task_ms))),) if kind == "sleep" else (),
            payload=bytes(rng.choice((0, 0, self._world.plan.payload_bytes))),
            priority=rng.choice((0, 0, 3)),
            retries=rng.choice((0, 1, 3)),
            backoff=Backoff(rng.choice((0, 50, 400)), 800),
            run_timeout_ms=rng.choice((0, 0, 0, 500)),
            outputs=() if kind == "noop" else ("out",),
        )
        host = self._world.machines[self._target - 1].host
        if self._client_id % 2 and host is not None and host.state.format >= 12:
            spec = replace(
                spec,
                keep_result=kind != "sleep",
                edition=Edition.V3 if host.state.format >= 13 and self._client_id % 4 == 1 else Edition.V2,
                output_dirs=spec.outputs,
                no_keep=kind == "noop",
            )
        if self._world.plan.shared_resources:
            resources = rng.choice(RESOURCE_REQUESTS) if rng.random() < 0.5 else None
            spec = replace(spec, resources=resources, owner=f"c{self._client_id}")
        if not self._world.plan.constraints or rng.random() < 0.5:
            return spec
        return replace(
            spec,
            queue_timeout_ms=rng.choice((0, 0, 0, 300, 2_000)),
            delay_ms=rng.choice((0, 0, 100, 1_500)),
            require=tuple((name, "1") for name in LABELS if rng.random() < 0.2),
            slots=rng.randrange(1, self._world.plan.slots + 1),
        )

    def _new_dependencies(self) -> tuple[Dependency, ...]:
        """Choose dependencies among recently accepted tasks."""
        rng = self._rng
        candidates = self._accepted[-6:]
        dependencies: list[Dependency] = []
        for _, accepted in rng.sample(candidates, rng.randrange(len(candidates) + 1)):
            condition = rng.choice((Condition.OK, Condition.OK, Condition.ANY))
            if accepted.job_id is not None and rng.random() < 0.5:
                dependencies.append(Dependency(accepted.job_id, True, condition))
            else:
                dependencies.append(Dependency(rng.choice(accepted.task_ids), False, condition))
        return tuple(dependencies)

    def _new_graph(self) -> SubmitGraph:
        rng = self._rng
        request_id = self._new_id()
        count = rng.randrange(1, 7)
        tasks: list[GraphTask] = []
        for position in range(count):
            # Occasionally allow forward edges and self-edges, which may form a cycle.
            limit = count if rng.random() < 0.08 else position
            parents = rng.sample(range(limit), rng.randrange(min(limit, 3) + 1))
            edges = tuple(GraphEdge(parent, rng.choice((Condition.OK, Condition.ANY))) for parent in parents)
            external = self._new_dependencies() if rng.random() < 0.2 else ()
            tasks.append(GraphTask(self._new_spec(), edges, external, f"step-{len(tasks)}"))
        graph = tuple(tasks)
        limit = rng.choice((0, 0, 0, 1))
        digest = graph_digest("graph", graph, limit)
        return SubmitGraph(request_id, digest, 0, "graph", graph, limit)

    def _new_purge(self) -> Purge:
        rng = self._rng
        if rng.random() < 0.3:
            before_ms = START_MS + int(self._world.loop.time() * 1000) - rng.choice((0, 1_000, 3_000))
            return Purge(finished_before_ms=before_ms, states=rng.choice(((), (TaskState.FAILED,))))
        targets = [accepted for _, accepted in rng.sample(self._accepted, min(3, len(self._accepted)))]
        jobs = tuple(sorted({accepted.job_id for accepted in targets[1:] if accepted.job_id is not None}))
        return Purge(tuple(targets[0].task_ids), jobs if targets[0].job_id not in jobs else ())

    async def _submit(self, command: Submit | SubmitGraph | Retry, *, retry_rejections: bool = True) -> None:
        self._record_reply(command, await self._propose(command, retry_rejections=retry_rejections))

    def _record_reply(self, command: Submit | SubmitGraph | Retry, reply: Reply | None) -> None:
        if isinstance(reply, Accepted):
            self._run_check(
                lambda: self._world.checker.scheduler.check_acknowledgement(command.request_id, reply)
            )
            self._accepted.append((command, reply))

    async def _submit_similar(self) -> None:
        """Send submissions that the leader can merge. One may duplicate an earlier submission, merged or not."""
        rng = self._rng
        candidates = [request for request, _ in self._accepted if isinstance(request, Submit)]
        first = rng.choice(candidates) if candidates and rng.random() < 0.3 else self._new_submission()
        group = [first]
        for _ in range(rng.randrange(1, 4)):
            args = (str(rng.choice((20, 200))),) if first.spec.args else ()
            spec = replace(first.spec, args=args, payload=bytes(rng.choice((0, 1, len(first.spec.payload)))))
            digest = request_digest(spec, first.array, first.after)
            group.append(replace(first, request_id=self._new_id(), digest=digest, spec=spec))
        rng.shuffle(group)
        replies = await self._call_with_retries(partial(self._propose_on, group))
        for command, reply in zip(group, replies or (), strict=False):
            self._record_reply(command, reply)

    async def _resend(self) -> None:
        """Resend a request, expecting the same reply, or reuse its id for a different one, expecting a rejection."""
        command, accepted = self._rng.choice(self._accepted)
        if self._rng.random() < 0.3:
            reply = await self._propose(self._new_conflicting_request(command))
            if isinstance(reply, Accepted):
                self._world.checker.fail(
                    "ReplyStable", f"{command.request_id} was accepted for two different requests"
                )
            return
        reply = await self._propose(command)
        if reply is not None:
            is_same_task = isinstance(reply, Accepted) and reply.first_task_id == accepted.first_task_id
            if not is_same_task:
                self._world.checker.fail(
                    "ReplyStable", f"{command.request_id} returned {accepted}, then {reply}"
                )

    def _new_conflicting_request(self, command: Submit | SubmitGraph | Retry) -> Submit:
        """Return a request with the same id but a different task or different dependencies."""
        spec = TaskSpec(kind="noop", name="another")
        after: tuple[Dependency, ...] = ()
        array: ArrayRange | None = None
        if self._world.plan.constraints and isinstance(command, Submit) and self._rng.random() < 0.5:
            spec = command.spec
            array = command.array
            after = (*command.after, Dependency(self._accepted[0][1].first_task_id, False, Condition.ANY))
            self._world.trace.count("request id reused with other dependencies")
        digest = request_digest(spec, array, after)
        return Submit(command.request_id, digest, 0, spec, array, after)

    async def _cancel(self) -> None:
        _, accepted = self._rng.choice(self._accepted)
        if accepted.job_id is not None and self._rng.random() < 0.5:
            await self._propose(Cancel(job_id=accepted.job_id, reason=Reason("test", text="test")))
        else:
            await self._propose(
                Cancel(task_id=self._rng.choice(accepted.task_ids), reason=Reason("test", text="test"))
            )

    async def _read(self) -> None:
        invariants = self._world.checker.scheduler
        min_read_index = invariants.min_read_index

        async def handler(server: Host) -> tuple[int, int]:
            host = cast("SimulatedNode", server)
            return await host.node.read_barrier(timeout=RPC_TIMEOUT_S), host.raw.state.term

        try:
            # Pick any node. Deposed leaders matter most, because they may still believe that they lead.
            response: tuple[int, int] | None = await self._world.network.call(
                self._rng.choice(self._world.store_ids), handler, RPC_TIMEOUT_S
            )
        except RaftdError:
            response = await self._call_with_retries(handler, max_attempts=3)
        if response is not None:
            index, term = response
            if self._last_read_term and term > self._last_read_term:
                self._world.trace.count("read after failover")
            self._last_read_term = max(term, self._last_read_term)
            self._run_check(lambda: invariants.check_read(min_read_index, index))

    # RPCs and retries.

    async def _propose(self, command: Command, *, retry_rejections: bool = True) -> Reply | None:
        """Resend the command until a reply arrives. Return None if the client gives up.

        Args:
            retry_rejections: whether to also retry after a retryable rejection.
        """
        backoff_s = 0.6
        while (replies := await self._call_with_retries(partial(self._propose_on, [command]))) is not None:
            (reply,) = replies
            if not isinstance(reply, Rejection) or not reply.retryable or not retry_rejections:
                return reply
            await sleep(0.3 + self._rng.random() * backoff_s)
            backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
        return None

    async def _propose_on(self, commands: Sequence[Command], server: Host) -> list[Reply]:
        """Propose commands on a node, as ``raftd.services.scheduler.submissions`` does."""
        host = cast("SimulatedNode", server)
        requests = []
        for command in commands:
            request = (
                self._with_creation_time(command, host)
                if isinstance(command, Submit | SubmitGraph | Retry)
                else command
            )
            if isinstance(request, Submit) and len(request.spec.payload) > INLINE_PAYLOAD_BYTES:
                request = await self._with_stored_payload(request, host)
            requests.append(request)
        return split_replies(await host.node.propose(merge_submits(requests), timeout=RPC_TIMEOUT_S))

    async def _with_stored_payload(self, request: Submit, host: SimulatedNode) -> Submit:
        """Offload some large payloads to blobs; ``raftd.services.scheduler.submissions`` offloads all of them.

        The rest stay in the log, because only large entries fill segments and span sectors.
        """
        if not host.node.is_leader or request.digest[0] >= 256 * self._world.plan.blobs:
            return request
        (ref,), locations = await host.blobs.cluster.writer.store(
            [request.spec.payload + request.digest[1:2]]
        )
        return replace(
            request, spec=replace(request.spec, payload=b"", payload_ref=ref), payload_locations=locations
        )

    def _with_creation_time(
        self, command: Submit | SubmitGraph | Retry, host: SimulatedNode
    ) -> Submit | SubmitGraph | Retry:
        """Stamp the request with its id's creation time on the cluster clock, as the node would."""
        created_s = self._created_s.get(command.request_id)
        if created_s is None:
            return command
        age_ms = round((self._world.loop.time() - created_s) * 1000)
        return replace(
            command, created_ms=created_ms(age_ms, host.cluster_clock.now_ms(), host.state.settings)
        )

    async def _call_with_retries(
        self, handler: Callable[[Host], Awaitable[T]], max_attempts: int = 1_000_000
    ) -> T | None:
        # Back off like the SDK. Otherwise clients could outpace a node with a slow log, and its queue would grow until
        # every request timed out before being written.
        world = self._world
        backoff_s = 0.3
        for _ in range(max_attempts):
            if world.clients_stopped:
                return None
            try:
                return await world.network.call(self._target, handler, RPC_TIMEOUT_S + 1)
            except (OutcomeUnknown, TooManyUncommitted) as error:
                unknown = isinstance(error, OutcomeUnknown)
                world.trace.count("outcome unknown" if unknown else "uncommitted limit hit")
            except (NoLeader, NotLeader) as error:
                self._follow_leader(error)
                await sleep(0.02)
                continue
            except RaftdError as error:
                world.trace.log(f"c{self._client_id} request failed: {error.code}")
            self._target = self._rng.choice(world.store_ids)
            await sleep(0.05 + self._rng.random() * backoff_s)
            backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
        return None

    def _follow_leader(self, _error: RaftdError) -> None:
        """Switch to the current node's leader, or to a random node if it has none."""
        host = self._world.machines[self._target - 1].host
        leader = 0 if host is None else host.node.leader
        self._target = leader or self._rng.choice(self._world.store_ids)

    def _run_check(self, check: Callable[[], object]) -> None:
        try:
            check()
        except ModelViolation as error:
            self._world.checker.fail(error.invariant, str(error), error)
