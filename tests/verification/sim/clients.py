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
    Command,
    GraphEdge,
    GraphTask,
    Purge,
    Retry,
    SetPaused,
    Submit,
    SubmitGraph,
)
from raftd.scheduler.state.model import (
    INLINE_PAYLOAD_BYTES,
    ArraySpec,
    Backoff,
    Condition,
    Dependency,
    Needs,
    ReusedTask,
    Schedule,
    TaskSpec,
    TaskState,
)
from raftd.scheduler.state.replies import Accepted, Rejection, Reply
from tests.verification.sim.clock import EPOCH_MS
from tests.verification.sim.loop import sleep
from tests.verification.sim.network import Host
from tests.verification.sim.reference_scheduler import Broken
from tests.verification.sim.settings_operator import LABELS

if TYPE_CHECKING:
    from tests.verification.sim.machine import SimulatedNode
    from tests.verification.sim.world import SimulatedWorld

T = TypeVar("T")

CALL_TIMEOUT_S = 3.0
LONGEST_PAUSE_S = 5.0
NEEDS = (
    Needs(3072),
    Needs(8192),
    Needs(0, 500),
    Needs(1024, 1000),
    Needs(0, 2000, (("db", 2),)),
    Needs(limits=(("db", 2),)),
    Needs(limits=(("db", 2), ("lock", 1))),
    Needs(limits=(("lock", 1),)),
)


class Client:
    """Sends random requests to a simulated cluster."""

    def __init__(self, world: SimulatedWorld, number: int) -> None:
        self._world = world
        self._number = number
        self._random = Random(f"{world.plan.seed}/client/{number}")
        self._made = 0
        self._born_s: dict[str, float] = {}
        """Request id -> creation time, for ids that are sent with their age."""
        self._target = self._random.choice(world.store_ids)
        self._accepted: list[tuple[Submit | SubmitGraph | Retry, Accepted]] = []
        self._term_read = 0

    async def run(self, until_s: float) -> None:
        """Send requests until the deadline, then wait for those still in flight."""
        under_way: list[asyncio.Task[None]] = []
        while self._world.loop.time() < until_s:
            await sleep(self._random.expovariate(4.0))
            if len(under_way) >= self._world.plan.outstanding:
                await asyncio.wait(under_way, return_when=asyncio.FIRST_COMPLETED)
            under_way = [task for task in under_way if not task.done()]
            for _ in range(self._random.choice((1, 1, 3))):
                under_way.append(asyncio.create_task(self._ask_something()))
        await asyncio.gather(*under_way)

    async def _ask_something(self) -> None:
        what = self._random.randrange(10)
        if self._world.plan.steers and self._random.random() < 0.35:
            await self._steer_something()
        elif self._world.plan.orders and self._random.random() < 0.3:
            await self._order_something()
        elif what < 1:
            await self._submit_similar()
        elif what < 5:
            await self._submit(self._new_submission())
        elif what < 7:
            await self._read()
        elif what < 8 and self._accepted:
            await self._cancel()
        elif self._accepted:
            await self._again()

    async def _order_something(self) -> None:
        """Submit a task graph, retry a task or purge finished tasks."""
        what = self._random.randrange(10)
        if what < 6:
            await self._submit(self._new_graph())
        elif not self._accepted:
            await self._submit(self._new_submission())
        elif what < 8:
            task_id = self._random.choice(self._random.choice(self._accepted)[1].task_ids)
            request_id = self._new_id()
            retry = Retry(task_id, request_id, retry_digest(task_id), 0)
            await self._submit(retry, patient=False)
        else:
            await self._propose(self._new_purge(), patient=False)

    async def _steer_something(self) -> None:
        """Pause, retry or build on a recent job, or submit a job array or a schedule."""
        random = self._random
        jobs = [(answer.job_id, answer.task_ids) for _, answer in self._accepted if answer.job_id]
        what = random.randrange(12)
        if what < 2 or not jobs:
            await self._submit_new(ArraySpec(0, 2, random.choice((0, 0, 2))))
            return
        job_id, task_ids = random.choice(jobs[-4:])
        if what < 4:
            await self._pause(SetPaused(True, job_id=job_id))
        elif what < 5:
            await self._pause(SetPaused(True, self._accepted[-1][1].first_task_id))
        elif what < 8:
            drawn = random.random()
            failed_only, memory_mib = drawn < 0.8, 1024 if drawn < 0.1 else 0
            digest = retry_digest(0, job_id, failed_only, memory_mib)
            await self._submit(
                Retry(0, self._new_id(), digest, 0, job_id, failed_only, memory_mib), patient=False
            )
        elif what < 9:
            await self._submit_new(ArraySpec(0, len(task_ids) - 1), Dependency(job_id, True, Condition.EACH))
        elif what < 10:
            target, is_job = random.choice(((job_id, True), (task_ids[0], False)))
            await self._submit_new(None, Dependency(target, is_job, Condition.FAILED))
        elif what < 11:
            await self._submit_new(ArraySpec(1, 2, reused=(ReusedTask(task_ids[0], 0),)))
        else:
            await self._schedule()

    async def _submit_new(self, array: ArraySpec | None, *after: Dependency) -> None:
        spec = self._new_spec()
        await self._submit(Submit(self._new_id(), request_digest(spec, array, after), 0, spec, array, after))

    async def _pause(self, command: SetPaused) -> None:
        """Pause tasks, and usually resume them soon. ``SettingsOperator`` resumes the rest after the faults stop."""
        await self._propose(command)
        if self._random.random() < 0.8:
            await sleep(self._random.choice((0.0, 0.2, 1.5)))
            await self._propose(replace(command, paused=False))

    async def _schedule(self) -> None:
        """Submit or replace a schedule that fires every second. Sometimes pause it or trigger it manually."""
        spec = replace(self._new_spec(), cron="* * * * * *", zone="UTC", delay_ms=0, name="tick")
        date_ms = EPOCH_MS + int(self._world.loop.time()) * 1000
        schedule = Schedule(last_date_ms=date_ms, next_date_ms=date_ms + 1000)
        command = Submit(
            self._new_id(), request_digest(spec, None, ()), 0, spec, schedule=schedule, replaces=True
        )
        self._note(command, reply := await self._propose(command))
        if isinstance(reply, Accepted) and self._random.random() < 0.5:
            await self._pause(SetPaused(True, reply.first_task_id))
        if isinstance(reply, Accepted) and self._random.random() < 0.5:
            task_id = reply.first_task_id
            await self._submit(Retry(task_id, self._new_id(), retry_digest(task_id), 0), patient=False)

    # Requests.

    def _new_id(self) -> str:
        self._made += 1
        request_id = f"c{self._number}-{self._made}"
        if self._random.random() < 0.5:
            self._born_s[request_id] = self._world.loop.time()
        return request_id

    def _new_submission(self) -> Submit:
        random = self._random
        request_id = self._new_id()
        spec = self._new_spec()
        array = (
            ArraySpec(0, random.randrange(1, 6), random.choice((0, 0, 1))) if random.random() < 0.15 else None
        )
        after = self._new_after() if self._world.plan.orders and random.random() < 0.3 else ()
        digest = request_digest(spec, array, after)
        return Submit(request_id, digest, 0, spec, array, after)

    def _new_spec(self) -> TaskSpec:
        random = self._random
        kind = random.choice(("noop", "noop", "sleep", "sleep", "fail"))
        spec = TaskSpec(
            kind=kind,
            args=(str(random.choice((20, 200, self._world.plan.longest_ms))),) if kind == "sleep" else (),
            payload=bytes(random.choice((0, 0, self._world.plan.payload_bytes))),
            priority=random.choice((0, 0, 3)),
            retries=random.choice((0, 1, 3)),
            backoff=Backoff(random.choice((0, 50, 400)), 800),
            run_timeout_ms=random.choice((0, 0, 0, 500)),
        )
        if self._world.plan.shared:
            needs = random.choice(NEEDS) if random.random() < 0.5 else None
            spec = replace(spec, needs=needs, owner=f"c{self._number}")
        if not self._world.plan.orders or random.random() < 0.5:
            return spec
        return replace(
            spec,
            queue_timeout_ms=random.choice((0, 0, 0, 300, 2_000)),
            delay_ms=random.choice((0, 0, 100, 1_500)),
            require=tuple((name, "1") for name in LABELS if random.random() < 0.2),
            slots=random.randrange(1, self._world.plan.slots + 1),
        )

    def _new_after(self) -> tuple[Dependency, ...]:
        """Choose dependencies among recently accepted tasks."""
        random, known = self._random, self._accepted[-6:]
        made: list[Dependency] = []
        for _, answer in random.sample(known, random.randrange(len(known) + 1)):
            condition = random.choice((Condition.OK, Condition.OK, Condition.ANY))
            if answer.job_id is not None and random.random() < 0.5:
                made.append(Dependency(answer.job_id, True, condition))
            else:
                made.append(Dependency(random.choice(answer.task_ids), False, condition))
        return tuple(made)

    def _new_graph(self) -> SubmitGraph:
        random = self._random
        request_id, count = self._new_id(), random.randrange(1, 7)
        tasks = []
        for position in range(count):
            # Occasionally allow forward edges and self-edges, which may form a cycle.
            limit = count if random.random() < 0.08 else position
            before = random.sample(range(limit), random.randrange(min(limit, 3) + 1))
            edges = tuple(GraphEdge(one, random.choice((Condition.OK, Condition.ANY))) for one in before)
            others = self._new_after() if random.random() < 0.2 else ()
            tasks.append(GraphTask(self._new_spec(), edges, others))
        graph, limit = tuple(tasks), random.choice((0, 0, 0, 1))
        digest = graph_digest("graph", graph, limit)
        return SubmitGraph(request_id, digest, 0, "graph", graph, limit)

    def _new_purge(self) -> Purge:
        random = self._random
        if random.random() < 0.3:
            before_ms = START_MS + int(self._world.loop.time() * 1000) - random.choice((0, 1_000, 3_000))
            return Purge(ended_before_ms=before_ms, states=random.choice(((), (TaskState.FAILED,))))
        chosen = [answer for _, answer in random.sample(self._accepted, min(3, len(self._accepted)))]
        jobs = tuple(sorted({answer.job_id for answer in chosen[1:] if answer.job_id is not None}))
        return Purge(tuple(chosen[0].task_ids), jobs if chosen[0].job_id not in jobs else ())

    async def _submit(self, command: Submit | SubmitGraph | Retry, *, patient: bool = True) -> None:
        self._note(command, await self._propose(command, patient=patient))

    def _note(self, command: Submit | SubmitGraph | Retry, reply: Reply | None) -> None:
        if isinstance(reply, Accepted):
            self._told(lambda: self._world.checks.ledger.acknowledged(command.request_id, reply))
            self._accepted.append((command, reply))

    async def _submit_similar(self) -> None:
        """Send submissions that the leader can merge. One may duplicate an earlier submission, merged or not."""
        random = self._random
        known = [one for one, _ in self._accepted if isinstance(one, Submit)]
        first = random.choice(known) if known and random.random() < 0.3 else self._new_submission()
        group = [first]
        for _ in range(random.randrange(1, 4)):
            args = (str(random.choice((20, 200))),) if first.spec.args else ()
            spec = replace(
                first.spec, args=args, payload=bytes(random.choice((0, 1, len(first.spec.payload))))
            )
            digest = request_digest(spec, first.array, first.after)
            group.append(replace(first, request_id=self._new_id(), digest=digest, spec=spec))
        random.shuffle(group)
        replies = await self._ask(partial(self._propose_on, group))
        for command, reply in zip(group, replies or (), strict=False):
            self._note(command, reply)

    async def _again(self) -> None:
        """Resend a request, expecting the same reply, or reuse its id for a different one, expecting a rejection."""
        command, answer = self._random.choice(self._accepted)
        if self._random.random() < 0.3:
            reply = await self._propose(self._other(command))
            if isinstance(reply, Accepted):
                self._told(
                    lambda: self._broken(
                        "ReplyStable", f"{command.request_id} was accepted for two different requests"
                    )
                )
            return
        reply = await self._propose(command)
        if reply is not None:
            same = isinstance(reply, Accepted) and reply.first_task_id == answer.first_task_id
            if not same:
                self._told(
                    lambda: self._broken(
                        "ReplyStable", f"{command.request_id} was answered with {answer}, then with {reply}"
                    )
                )

    def _other(self, command: Submit | SubmitGraph | Retry) -> Submit:
        """Return a request with the same id but a different task or different dependencies."""
        spec = TaskSpec(kind="noop", name="another")
        after: tuple[Dependency, ...] = ()
        array: ArraySpec | None = None
        if self._world.plan.orders and isinstance(command, Submit) and self._random.random() < 0.5:
            spec, array = command.spec, command.array
            after = (*command.after, Dependency(self._accepted[0][1].first_task_id, False, Condition.ANY))
            self._world.trace.count("same id, other dependencies")
        digest = request_digest(spec, array, after)
        return Submit(command.request_id, digest, 0, spec, array, after)

    async def _cancel(self) -> None:
        _, answer = self._random.choice(self._accepted)
        if answer.job_id is not None and self._random.random() < 0.5:
            await self._propose(Cancel(job_id=answer.job_id, reason="test"))
        else:
            await self._propose(Cancel(task_id=self._random.choice(answer.task_ids), reason="test"))

    async def _read(self) -> None:
        ledger = self._world.checks.ledger
        floor = ledger.floor

        async def work(called: Host) -> tuple[int, int]:
            host = cast("SimulatedNode", called)
            return await host.node.read_barrier(timeout=CALL_TIMEOUT_S), host.raw.state.term

        try:
            # Pick any node. Deposed leaders matter most, because they may still believe that they lead.
            answer: tuple[int, int] | None = await self._world.network.call(
                self._random.choice(self._world.store_ids), work, CALL_TIMEOUT_S
            )
        except RaftdError:
            answer = await self._ask(work, tries=3)
        if answer is not None:
            index, term = answer
            if self._term_read and term > self._term_read:
                self._world.trace.count("read after failover")
            self._term_read = max(term, self._term_read)
            self._told(lambda: ledger.read(floor, index))

    # RPCs and retries.

    async def _propose(self, command: Command, *, patient: bool = True) -> Reply | None:
        """Resend the command until a reply arrives. Return None if the client gives up.

        Args:
            retry_rejections: whether to also retry after a retryable rejection.
        """
        longest_s = 0.6
        while (replies := await self._ask(partial(self._propose_on, [command]))) is not None:
            (reply,) = replies
            if not isinstance(reply, Rejection) or not reply.retryable or not patient:
                return reply
            await sleep(0.3 + self._random.random() * longest_s)
            longest_s = min(2 * longest_s, LONGEST_PAUSE_S)
        return None

    async def _propose_on(self, commands: Sequence[Command], called: Host) -> list[Reply]:
        """Propose commands on a node, as ``raftd.services.scheduler.submissions`` does."""
        host = cast("SimulatedNode", called)
        requests = []
        for command in commands:
            request = (
                self._aged(command, host) if isinstance(command, Submit | SubmitGraph | Retry) else command
            )
            if isinstance(request, Submit) and len(request.spec.payload) > INLINE_PAYLOAD_BYTES:
                request = await self._with_stored_payload(request, host)
            requests.append(request)
        return split_replies(await host.node.propose(merge_submits(requests), timeout=CALL_TIMEOUT_S))

    async def _with_stored_payload(self, request: Submit, host: SimulatedNode) -> Submit:
        """Offload some large payloads to blobs; ``raftd.services.scheduler.submissions`` offloads all of them.

        The rest stay in the log, because only large entries fill segments and span sectors.
        """
        if not host.node.is_leader or request.digest[0] >= 256 * self._world.plan.blobs:
            return request
        (ref,), holders = await host.blobs.cluster.store([request.spec.payload + request.digest[1:2]])
        return replace(
            request, spec=replace(request.spec, payload=b"", payload_ref=ref), payload_holders=holders
        )

    def _aged(
        self, command: Submit | SubmitGraph | Retry, host: SimulatedNode
    ) -> Submit | SubmitGraph | Retry:
        """Stamp the request with its id's creation time on the cluster clock, as the node would."""
        born_s = self._born_s.get(command.request_id)
        if born_s is None:
            return command
        age_ms = round((self._world.loop.time() - born_s) * 1000)
        return replace(
            command, created_ms=created_ms(age_ms, host.cluster_clock.now_ms(), host.state.settings)
        )

    async def _ask(self, work: Callable[[Host], Awaitable[T]], tries: int = 1_000_000) -> T | None:
        # Back off like the SDK. Otherwise clients could outpace a node with a slow log, and its queue would grow until
        # every request timed out before being written.
        world, longest_s = self._world, 0.3
        for _ in range(tries):
            if world.clients_stopped:
                return None
            try:
                return await world.network.call(self._target, work, CALL_TIMEOUT_S + 1)
            except (OutcomeUnknown, TooManyUncommitted) as error:
                unknown = isinstance(error, OutcomeUnknown)
                world.trace.count("outcome unknown" if unknown else "quota refused")
            except (NoLeader, NotLeader) as error:
                self._follow(error)
                await sleep(0.02)
                continue
            except RaftdError as error:
                world.trace.say(f"c{self._number} got the error {error.code}")
            self._target = self._random.choice(world.store_ids)
            await sleep(0.05 + self._random.random() * longest_s)
            longest_s = min(2 * longest_s, LONGEST_PAUSE_S)
        return None

    def _follow(self, _error: RaftdError) -> None:
        """Switch to the current node's leader, or to a random node if it has none."""
        host = self._world.machines[self._target - 1].host
        leader = 0 if host is None else host.node.leader
        self._target = leader or self._random.choice(self._world.store_ids)

    def _told(self, book: Callable[[], object]) -> None:
        try:
            book()
        except Broken as error:
            self._world.checks.fail(error.invariant, str(error), error)

    def _broken(self, invariant: str, what: str) -> None:
        raise Broken(invariant, what)
