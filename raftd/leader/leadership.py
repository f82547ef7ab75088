"""The leader's scheduling loop: places tasks on nodes, and declares nodes lost when their leases expire."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice

from msgspec.structs import replace

from raftd.base.formats import FORMAT
from raftd.errors import NoLeader, RaftdError
from raftd.leader import due_schedules
from raftd.leader.attach.manager import SessionManager
from raftd.leader.leases import ClientLeases, NodeLeases
from raftd.node.member_context import MemberContext
from raftd.scheduler.planning.fair_share import PlannerState
from raftd.scheduler.planning.planner import (
    InFlight,
    Observations,
    PlanningView,
    next_wakeup_ms,
    place_new_tasks,
    plan,
)
from raftd.scheduler.planning.prefetch import Prefetcher, plan_retractions
from raftd.scheduler.state.commands import Command, NodeLost, Occupy, OccupyNew, SetSettings
from raftd.scheduler.state.indexes import key_order
from raftd.scheduler.state.model import TaskState
from raftd.scheduler.state.replicated import prefetched_on
from raftd.scheduler.state.replies import Effect

log = logging.getLogger(__name__)

LEASE_CHECK_MS = 200
"""The maximum interval between lease checks while there are unfinished tasks."""

IDLE_LEASE_CHECK_MS = 1_000
"""The lease check interval on an idle cluster, where a lost node has no tasks to requeue.

The check waits up to one more interval for something else, usually a heartbeat, to wake the loop.
"""

RETRACT_CHECK_MS = 50
"""How often to look for prefetched tasks that should move to another node."""

PROBES_PER_COOLDOWN_MS = 25
"""The planner cools down for 1 ms per this many wasted class or node probes, several times what they cost.

Suppose 1,000 task classes require labels that no node has. Without a cooldown, every log entry would trigger a plan
that probes them all, delaying every commit.
"""

MIN_COOLDOWN_MS = 4
"""Shorter cooldowns are skipped. While plans need a cooldown, tasks are not placed in the entry that creates them."""

SCHEDULE_CHECK_MS = 100
"""The minimum interval between cron schedule checks, which would otherwise run after every log entry."""


class Leadership:
    """The leader's volatile scheduling state. Implements ``raftd.node.protocols.LeaderHooks``.

    The attributes are valid only while this node is the leader. Everything its successor needs is in the log.

    Attributes:
        leases: node and attempt leases.
        sessions: executor sessions.
        last_plan: planner state that carries over between plans.
    """

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self.leases = NodeLeases(member)
        self.sessions = SessionManager(member, self.leases, self._plan_soon)
        self._clients = ClientLeases()
        self._in_flight = InFlight()
        self._prefetcher = Prefetcher()
        self.last_plan = PlannerState()
        self._pause_count = 0  # active `pause_placement` blocks
        self._in_cooldown = False
        self.next_plan_ms = 0
        self.wake_ms = 0
        self._full_plan_ms = 0
        """When the next full plan is due. Until then, ``plan`` only retracts prefetched tasks."""
        self._is_deferrable = False
        """Whether the next plan only checks leases on an idle cluster, and so need not wake the loop."""
        self._retract_ms = 0
        self._next_schedule_ms = 0
        member.applier.on_effects(self._on_effects)

    def begin(self, term: int) -> None:
        """Reset the volatile state for a new term."""
        self.leases.begin()
        self.sessions.begin()
        self._clients = ClientLeases()
        self._in_flight = InFlight()
        self._prefetcher = Prefetcher(self._member.state.nodes)
        self.last_plan = PlannerState()
        self.sessions.results.exclusions = self.last_plan.exclusions
        self.sessions.results.disks = self.last_plan.disks
        self._plan_soon()
        log.info("became leader in term %d", term)

    def end(self) -> None:
        """Step down and close all sessions, so that executors look for the new leader."""
        self.leases.end()
        self._in_flight = InFlight()
        self.sessions.close_all(NoLeader("this node is no longer the leader"))
        log.info("stepped down as leader")

    def plan(self, now_ms: int) -> Sequence[Command]:
        """See ``LeaderHooks.plan``."""
        if not self.leases.active:
            return ()
        cluster_ms = self._member.cluster_clock.now_ms()
        retractions = self._plan_retractions(now_ms, cluster_ms)
        planned = (
            self._plan(now_ms, cluster_ms) if now_ms >= self._full_plan_ms and not self._in_cooldown else ()
        )
        prefetching = bool(self._member.state.indexes.prefetching)
        self.next_plan_ms = min(self._full_plan_ms, self._retract_ms) if prefetching else self._full_plan_ms
        self.wake_ms = self.next_plan_ms + (IDLE_LEASE_CHECK_MS if self._is_deferrable else 0)
        return (*retractions, *planned)

    def _plan(self, now_ms: int, cluster_ms: int) -> Sequence[Command]:
        state = self._member.state
        indexes = state.indexes
        expired_clients = self._clients.expired(indexes.clients, now_ms, state.settings.client_timeout_ms)
        expired = self.leases.expired(now_ms)
        max_format = 0 if state.format == FORMAT else self.sessions.newest_format()
        excluded = frozenset(state.nodes) if self._pause_count else self._detached_nodes()
        observations = Observations(expired, excluded, expired_clients, max_format)
        view = PlanningView(state, self._in_flight, self._prefetcher, self.last_plan)
        commands = tuple(map(self._annotate, plan(view, observations, cluster_ms)))
        if (cooldown_ms := self.last_plan.wasted_probes // PROBES_PER_COOLDOWN_MS) >= MIN_COOLDOWN_MS:
            self._in_cooldown = True
            asyncio.get_running_loop().call_later(min(cooldown_ms, LEASE_CHECK_MS) / 1000, self._end_cooldown)
        is_idle = not indexes.pending_count and not indexes.count(TaskState.RUNNING)
        if (next_key := indexes.schedules.first) is not None:
            wall_ms = self._member.cluster_clock.wall_ms()
            is_idle = is_idle and key_order(next_key) > wall_ms + 3 * IDLE_LEASE_CHECK_MS
            if now_ms >= self._next_schedule_ms:
                self._next_schedule_ms = now_ms + SCHEDULE_CHECK_MS
                busy = self._in_flight.firing | self._in_flight.stopping
                commands += tuple(due_schedules.due_commands(state, wall_ms, cluster_ms, busy))
        self._full_plan_ms = now_ms + (IDLE_LEASE_CHECK_MS if is_idle else LEASE_CHECK_MS)
        wakeup_ms = next_wakeup_ms(state, cluster_ms)
        self._is_deferrable = is_idle and wakeup_ms is None
        if wakeup_ms is not None:
            self._full_plan_ms = min(self._full_plan_ms, now_ms + wakeup_ms - cluster_ms)
        self._in_flight.add(commands)
        for command in commands:
            if isinstance(command, NodeLost):
                self.leases.revoke(command)
        return commands

    def _end_cooldown(self) -> None:
        self._in_cooldown = False
        self._member.node.loop.wake()

    def _annotate(self, command: Command) -> Command:
        """Fill in what the planner cannot know: a new attempt's token verifier, or a lost node's last contact time."""
        if isinstance(command, Occupy | OccupyNew):
            return replace(command, token_verifier=self.sessions.new_token_verifier(command.node))
        if not isinstance(command, NodeLost):
            return command
        node = self._member.state.nodes[command.name]
        return replace(command, last_contact_ms=self.sessions.last_contact_ms(node))

    def _plan_soon(self) -> None:
        """Request a full plan in the loop's next iteration."""
        self._full_plan_ms = self.next_plan_ms = self.wake_ms = 0

    def extra_commands(self, batch: Sequence[Command]) -> Sequence[Command]:
        """Place new tasks in the same entry that creates them (``planner.place_new_tasks``).

        A new cluster's first command entry, which starts the cluster time, sets the initial lease instead. No leader
        change can then separate the two.
        """
        if not self._member.state.cluster_time_ms and (lease_ms := self._member.config.initial_lease_ms):
            return (SetSettings((("lease_ms", lease_ms),)),)
        if not self.leases.active or self.last_plan.wasted_probes >= MIN_COOLDOWN_MS * PROBES_PER_COOLDOWN_MS:
            return ()
        view = PlanningView(self._member.state, self._in_flight, memo=self.last_plan)
        observations = Observations(disconnected=self._detached_nodes())
        now_ms = self._member.cluster_clock.now_ms()
        extra = tuple(map(self._annotate, place_new_tasks(view, observations, batch, now_ms)))
        self._in_flight.add(extra)
        return extra

    def can_wait(self, commands: Sequence[Command]) -> bool:
        """Return whether all commands are prefetches to slots that already have a prefetched task to run first."""
        nodes = self._member.state.nodes
        return all(
            isinstance(command, Occupy)
            and command.prefetch
            and prefetched_on(nodes[command.node], command.slot)
            for command in commands
        )

    def on_settled(self, commands: Sequence[Command], error: RaftdError | None) -> None:
        """See ``LeaderHooks.on_settled``."""
        self._in_flight.remove(commands)
        for command in commands:
            if isinstance(command, Occupy):
                self._prefetcher.mark_dirty(command.node)
        if error is None:
            self._plan_soon()
        else:
            # Replanning immediately would spin while the cause persists, such as too much uncommitted data.
            log.debug("%d planned commands were not applied: %s", len(commands), error)

    def stalled(self, stall_ms: int) -> None:
        """See ``LeaderHooks.stalled``."""
        self.leases.stalled(stall_ms)
        self._clients.stalled(stall_ms)

    def renew_client(self, client: str) -> int:
        """Renew a client's lease, and return its duration in milliseconds."""
        timeout_ms = self._member.state.settings.client_timeout_ms
        self._clients.renew(client, self._member.clock.monotonic_ms(), timeout_ms)
        return timeout_ms

    @contextmanager
    def pause_placement(self) -> Iterator[None]:
        """Suspend task placement for the duration of the ``with`` block."""
        self._pause_count += 1
        try:
            yield
        finally:
            self._pause_count -= 1
            self._plan_soon()

    def _detached_nodes(self) -> frozenset[str]:
        return frozenset(self.sessions.detached)

    def _plan_retractions(self, now_ms: int, cluster_ms: int) -> Sequence[Command]:
        state = self._member.state
        if now_ms < self._retract_ms or not state.indexes.prefetching:
            return ()
        self._retract_ms = now_ms + RETRACT_CHECK_MS
        retractions = plan_retractions(
            state,
            self._prefetcher.run_times,
            self._in_flight.stopping,
            self._detached_nodes(),
            cluster_ms,
            self.last_plan.exclusions,
        )
        commands = list(islice(retractions, self._in_flight.stop_budget()))
        self._in_flight.add(commands)
        return commands

    def _on_effects(self, index: int, effects: Sequence[Effect]) -> None:
        if self.leases.active:
            self._plan_soon()
            self._prefetcher.observe(effects)
            self.sessions.on_effects(index, effects)
