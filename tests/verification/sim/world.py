"""One simulation run: a fault injection phase, followed by a fault-free phase in which the cluster must recover."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from tempfile import TemporaryDirectory

from raftd.scheduler.state.model import TaskState
from tests.raftd.scheduler import invariants as state_invariants
from tests.verification.sim.blob_invariants import Copies
from tests.verification.sim.checks import Checks, Violation
from tests.verification.sim.clients import Client
from tests.verification.sim.executor import Running
from tests.verification.sim.faults import Faults
from tests.verification.sim.loop import NO_PROCESS, Livelock, Process, SimulatedLoop, sleep
from tests.verification.sim.machine import Machine, SimulatedNode
from tests.verification.sim.network import Network
from tests.verification.sim.operator import Operator
from tests.verification.sim.plan import Plan
from tests.verification.sim.reference_scheduler import Broken
from tests.verification.sim.settings_operator import Steward
from tests.verification.sim.trace import Trace

HEAL_ELECTION_TIMEOUTS = 10
ANSWERS_S = 180.0
STUCK_S = 45.0
"""A run fails if no task finishes for this long: several times the sum of a lease, a backoff and the longest task."""
REPAIR_S = 60.0
BURIAL_S = 1.0
_LOOK_S = 0.05
_IN_MEMORY = "/dev/shm"  # the large blob store fsyncs directories, which is slow on a real disk


@dataclass(frozen=True)
class Outcome:
    """Result of a run.

    Attributes:
        failure: the invariant violation, or None.
        digest: the trace hash.
    """

    plan: Plan
    failure: Violation | None
    digest: str
    simulated_s: float
    event_count: int
    fault_count: int
    acknowledged_count: int
    counters: Counter[str]

    def check(self) -> None:
        """Raise the violation, if any."""
        if self.failure is not None:
            raise self.failure


class SimulatedWorld:
    """One simulated run: its machines, network, clients, faults and checks."""

    def __init__(self, plan: Plan, tell: Callable[[str], None] | None = None) -> None:
        self.plan = plan
        self.loop = SimulatedLoop()
        self.trace = Trace(self.loop.time, tell)
        self.checks = Checks(plan, self.trace)
        self.network = Network(self.loop, Random(f"{plan.seed}/network"), self.trace)
        self.running = Running(self._one_at_a_time)
        self.copies = Copies(self)
        self.files = TemporaryDirectory(
            prefix="raftd-sim-", dir=_IN_MEMORY if os.access(_IN_MEMORY, os.W_OK) else None
        )
        self.machines = [Machine(self, store_id) for store_id in plan.voters]
        self.operator = Operator(self)
        self.steward = Steward(self)
        self.fault_count = 0
        self.faults_ended = False
        self.clients_stopped = False
        self.ended = False
        """Whether the run is over, after which no process may start."""
        for machine in self.machines:
            self.checks.installed(machine)

    def later(self, after_s: float, work: Callable[[], None]) -> None:
        """Call a function after this many simulated seconds, outside of any process."""
        self.loop.call_at(self.loop.time() + after_s, work, context=NO_PROCESS)

    def add_machine(self) -> Machine:
        """Add a machine with an empty store, ready to join the cluster."""
        machine = Machine(self, len(self.machines) + 1, joins=True)
        self.machines.append(machine)
        self.checks.installed(machine)
        return machine

    @property
    def store_ids(self) -> list[int]:
        """Return the store ids of all machines that were not removed from the cluster."""
        return [machine.store_id for machine in self.machines if not machine.retired]

    def by_name(self, name: str) -> Machine:
        """Return the named node's machine."""
        return next(machine for machine in self.machines if machine.name == name)

    @property
    def hosts(self) -> list[SimulatedNode]:
        """The running nodes."""
        return [machine.host for machine in self.machines if machine.host is not None]

    def _one_at_a_time(self, task_id: int, first: str, second: str) -> None:
        self.checks.fail("AtMostOneRuns", f"t{task_id} was started with {second} while {first} still runs")

    # Run phases.

    def run(self) -> Outcome:
        """Run all phases and return the result."""
        checks = self.checks
        self.loop.after_event = checks.after_event
        self.loop.after_thread = self.copies.check_holders
        self.loop.callback_failed = lambda error: checks.fail("NodeKeepsRunning", repr(error), error)
        try:
            self.loop.run_until_complete(self._phases())
        except Violation as violation:
            checks.failure = violation
        except Livelock as livelock:
            checks.fail("TimePasses", str(livelock), livelock)
        finally:
            self._end_all()
        return Outcome(
            self.plan,
            checks.failure,
            self.trace.digest(),
            self.loop.time(),
            self.loop.event_count,
            self.fault_count,
            checks.ledger.acknowledged_count,
            self.trace.counters,
        )

    async def _phases(self) -> None:
        plan = self.plan
        for machine in self.machines:
            machine.start()
        await self._until(lambda: bool(self._settled_leader()), 30, "RecoversInTime", "a first leader")
        until_s = self.loop.time() + plan.fault_s
        clients = [asyncio.ensure_future(Client(self, number).run(until_s)) for number in range(plan.clients)]
        steward = asyncio.ensure_future(self.steward.run(until_s))
        faults = Faults(self)
        await faults.run(until_s)
        await sleep(max(0.0, until_s - self.loop.time()))
        self.trace.say("calm")
        faults.calm()
        self.faults_ended = True
        release = asyncio.ensure_future(self.steward.release())
        await self._heals(clients)
        self.clients_stopped = True
        await steward
        await release
        for client in clients:
            client.cancel()

    async def _heals(self, clients: list[asyncio.Task[None]]) -> None:
        # Give nodes that are shutting down, or whose disk just failed, time to restart.
        await sleep(3.0)
        for machine in self.machines:
            machine.start()
        self.operator.retire_non_members()
        limit_s = HEAL_ELECTION_TIMEOUTS * self.plan.election_timeout_s
        await self._until(lambda: bool(self._settled_leader()), limit_s, "RecoversInTime", "a leader")
        # Clients retry while the queue is full, which can take minutes with long tasks.
        await self._while_tasks_end(lambda: all(client.done() for client in clients), ANSWERS_S, "answers")
        for client in clients:
            client.result()
        await self._drains()
        if self.plan.blobs:
            await self._until(
                self.copies.are_repaired, REPAIR_S, "BlobsRepaired", "enough copies of all blobs"
            )
        await self._until(self._agreed, 20, "RecoversInTime", "equal nodes")
        for host in self.hosts:
            self.checks.same_state(host)
            self._kept(host)

    def _settled_leader(self) -> SimulatedNode | None:
        """Return the leader if it is the only one, no node is down, and all nodes follow it; otherwise None."""
        if self.faults_ended:
            self.operator.retire_non_members()
        leaders = [host for host in self.hosts if host.node.is_leader]
        away = [machine for machine in self.machines if not (machine.up or machine.gone or machine.retired)]
        if len(leaders) != 1 or away:
            return None
        leader = leaders[0]
        return leader if all(host.node.leader == leader.store_id for host in self.hosts) else None

    async def _drains(self) -> None:
        """Wait until all tasks have finished."""
        await self._while_tasks_end(self._drained, STUCK_S + self.plan.longest_ms / 1000, "a task to end")

    async def _while_tasks_end(self, holds: Callable[[], bool], limit_s: float, what: str) -> None:
        """Wait for a condition; fail if no task finishes for ``timeout_s`` in the meantime."""

        def holds_or_more_than(ended: int) -> bool:
            return holds() or self._ended_count() > ended

        while not holds():
            await self._until(
                partial(holds_or_more_than, self._ended_count()), limit_s, "RecoversInTime", what
            )

    def _ended_count(self) -> int:
        ended = (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED)
        return max(sum(host.state.indexes.count(state) for state in ended) for host in self.hosts)

    def _drained(self) -> bool:
        leader = self._settled_leader()
        if leader is None:
            return False
        indexes = leader.state.indexes
        open_states = (TaskState.PENDING, TaskState.RESERVED, TaskState.RUNNING, TaskState.SCHEDULED)
        return not any(indexes.count(state) for state in open_states)

    def _agreed(self) -> bool:
        # A removed node may be unaware of its removal. It receives no more entries, so do not wait for it.
        self.operator.retire_non_members()
        return len({(host.raw.state.log.last_index, host.applier.last_applied) for host in self.hosts}) == 1

    def _kept(self, host: SimulatedNode) -> None:
        try:
            self.checks.ledger.kept(host.state)
            state_invariants.check(host.state)
        except Broken as error:
            self.checks.fail(error.invariant, f"{host.name}: {error}", error)
        except state_invariants.InvariantBroken as error:
            self.checks.fail("StateInvariants", f"{host.name}: {error}", error)

    async def _until(self, holds: Callable[[], bool], limit_s: float, invariant: str, what: str) -> None:
        give_up_s = self.loop.time() + limit_s
        while not holds():
            if self.loop.time() > give_up_s:
                self.checks.fail(invariant, f"waited {limit_s} s for {what}: {self._situation()}")
            await sleep(_LOOK_S)

    def _situation(self) -> str:
        nodes = [
            f"{host.name} {host.raw.state.role} t{host.raw.state.term} leads {host.node.is_leader} "
            f"last {host.raw.state.log.last_index} commit {host.raw.state.log.commit} "
            f"applied {host.applier.last_applied} attached {host.attach.attached_to or '-'}"
            for host in self.hosts
        ]
        counts = [
            f"{state.name.lower()} {self.hosts[0].state.indexes.count(state)}"
            for state in TaskState
            if self.hosts
        ]
        return "; ".join((*nodes, *counts))

    def _end_all(self) -> None:
        """Terminate all processes and tasks, so that they cannot affect the next run."""
        self.clients_stopped = self.ended = True
        self.loop.after_event = lambda _: None
        self.loop.callback_failed = lambda _: None
        for host in self.hosts:
            host.process.kill()
        tasks = asyncio.all_tasks(self.loop)
        for task in tasks:
            task.cancel()
        if tasks:
            self.loop.run_until_complete(asyncio.wait(tasks, timeout=BURIAL_S))
        self.loop.close()
        self.files.cleanup()


def run(plan: Plan, tell: Callable[[str], None] | None = None) -> Outcome:
    """Run a plan. The result is deterministic, even across processes.

    Args:
        sink: called with each trace line.
    """
    state = random.getstate()
    collects = gc.isenabled()
    level = logging.getLogger("raftd").level
    # Garbage collection would close unreachable coroutines at nondeterministic times.
    gc.disable()
    logging.getLogger("raftd").setLevel(logging.CRITICAL + 1)
    random.seed(f"{plan.seed}/global")  # the executor draws its backoff from the global generator
    try:
        return SimulatedWorld(plan, tell).run()
    finally:
        random.setstate(state)
        logging.getLogger("raftd").setLevel(level)
        if collects:
            gc.enable()


__all__ = ["Outcome", "Process", "SimulatedWorld", "run"]
