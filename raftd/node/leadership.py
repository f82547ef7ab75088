"""Leadership of this node: whether it leads, what it does while it leads, and when it hands the leadership over."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftd.errors import NoLeader, NotLeader, RaftdError, no_leader
from raftd.formats import FORMAT
from raftd.node.applier import Applier
from raftd.node.clock import Clock, ClusterClock
from raftd.node.protocols import LeaderDuties
from raftd.raft import types as raft
from raftd.raft.progress import ProgressState
from raftd.raft.raw_node import RawNode
from raftd.scheduler.attach import AttemptLease, LeaseBook, LeasePolicy
from raftd.scheduler.commands import Command, NodeLost, Occupy
from raftd.scheduler.model import Attempt, Health, Node, NodeRole, TaskState
from raftd.scheduler.planner import (
    InFlight,
    Observations,
    PlanningView,
    next_wakeup_ms,
    place_new_tasks,
    plan,
)
from raftd.scheduler.replies import Effect, NodeChange, NodeChanged
from raftd.scheduler.reservations import ReservableSlots, withdrawals
from raftd.scheduler.state import State, reserved_on

if TYPE_CHECKING:
    from raftd.node.sessions import Sessions

log = logging.getLogger(__name__)

LEASE_CHECK_MS = 200
"""While there are unfinished tasks, look for expired leases at least this often."""

IDLE_LEASE_CHECK_MS = 1_000
"""While there are no unfinished tasks, look for expired leases this often. The check waits for the next turn of the
loop, usually for a heartbeat, but at most for this time again. It is not urgent, because a lost node has no tasks."""

WITHDRAW_CHECK_MS = 50
"""How often to check whether tasks that wait for a busy slot (reserved tasks) should move to another node."""


class ClientLeases:
    """The times of the last reports of clients. Some tasks are cancelled when their client is gone.

    Only the leader knows these times (docs/decisions/scheduling.md). A new leader has not received any reports yet, so
    it gives each client a full timeout.
    """

    def __init__(self) -> None:
        self._heard_ms: dict[str, int] = {}

    def renew(self, client: str, now_ms: int) -> None:
        """Record that a client has reported at this time."""
        self._heard_ms[client] = now_ms

    def stalled(self, stall_ms: int) -> None:
        """Ignore the time for which the leader's event loop was blocked: reports may have waited unread."""
        self._heard_ms = {client: heard_ms + stall_ms for client, heard_ms in self._heard_ms.items()}

    def expired(self, clients: Iterable[str], now_ms: int, timeout_ms: int) -> tuple[str, ...]:
        """Return which of these clients have been silent for longer than the timeout.

        Forget clients that are not in ``clients``.
        """
        self._heard_ms = {client: self._heard_ms.get(client, now_ms) for client in clients}
        return tuple(client for client, heard_ms in self._heard_ms.items() if now_ms - heard_ms > timeout_ms)


class Leadership:
    """The duties of a leader: plan which node runs which task, and notice lost nodes by their leases.

    The attributes are valid only while the node leads. Everything that the next leader needs is in the log.

    Args:
        applier: the applied state.
        clock: monotonic time, for leases.
        cluster_clock: the cluster's time, for timers in the state.
    """

    def __init__(self, applier: Applier, clock: Clock, cluster_clock: ClusterClock) -> None:
        self._applier = applier
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._sessions: Sessions | None = None
        self._policy = LeasePolicy()
        self._book: LeaseBook | None = None
        self._clients = ClientLeases()
        self._in_flight = InFlight()
        self._reservable = ReservableSlots()
        self._attached: frozenset[str] = frozenset()
        self._pause_count = 0  # how many callers are within `placing_nothing`
        self._given_up: set[tuple[str, int]] = set()
        self._incarnations: dict[str, int] = {}
        self._unreachable_ms: dict[str, int] = {}
        """For each unreachable node, the time at which this node learned that from the log. Followers note it, too."""
        self.next_plan_ms = 0
        self.wake_ms = 0
        self._full_plan_ms = 0
        """When to plan everything again. In between, ``plan`` only looks for tasks to withdraw from busy slots."""
        self._can_be_late = False
        """Whether the next plan need not wake the loop: there are no unfinished tasks, only leases to check."""
        self._next_withdrawals_ms = 0
        applier.on_effects(self._on_effects)
        applier.on_restored(self._unreachable_ms.clear)  # the snapshot may hide that a node was up in between

    def bind(self, sessions: Sessions) -> None:
        """Set the executors' sessions. They are created later, because they need this object as an argument."""
        self._sessions = sessions

    # --- raftd.node.protocols.LeaderDuties ----------------------------------------------------------------------

    def begin(self, term: int) -> None:
        """Start to lead. Every node that is up gets a new lease, which begins now."""
        state = self._applier.machine.state
        self._policy = LeasePolicy(lease_ms=state.settings.lease_ms)
        self._book = self._new_book(state)
        self._clients = ClientLeases()
        self._incarnations = {node.name: node.incarnation for node in _not_lost(state)}
        self._in_flight = InFlight()
        self._reservable = ReservableSlots(state.nodes)
        self._given_up.clear()
        self._attached = frozenset()
        self._plan_soon()
        log.info("this node leads in term %d", term)

    def _new_book(self, state: State) -> LeaseBook:
        """Return the leases of all nodes and attempts that an earlier leader may have granted.

        This leader does not know when they were last renewed, but it was before now. It does not know their lengths
        either. But an attempt's lease never shrinks, and this leader has applied everything that the earlier one had
        applied when it computed the length. So the length for now is at least as long.

        No leader renews the leases of an unreachable node. So an election does not start the wait for it again.
        """
        now_ms = self._clock.monotonic_ms()
        nodes = {(node.name, node.incarnation): node for node in _not_lost(state)}
        book = LeaseBook(self._policy, nodes, now_ms)
        for key, node in nodes.items():
            book.renew(key, self._unreachable_ms.get(node.name, now_ms), self._attempt_leases(node.name))
            if node.health is Health.UNREACHABLE:
                book.mark_unreachable(key)
        return book

    def end(self) -> None:
        """Stop leading, and end the sessions, so that executors look for the next leader."""
        self._book = None
        self._in_flight = InFlight()
        self._attached = frozenset()
        if self._sessions is not None:
            self._sessions.end_all(NoLeader("this node no longer leads"))
        log.info("this node no longer leads")

    def plan(self, now_ms: int) -> Sequence[Command]:
        """Return commands to propose now; see ``LeaderDuties.plan``."""
        if self._book is None:
            return ()
        cluster_ms = self._cluster_clock.now_ms()
        withdrawn = self._withdrawals(now_ms, cluster_ms)
        planned = self._plan(self._book, now_ms, cluster_ms) if now_ms >= self._full_plan_ms else ()
        is_reserving = bool(self._applier.machine.state.indexes.reserving)
        self.next_plan_ms = (
            min(self._full_plan_ms, self._next_withdrawals_ms) if is_reserving else self._full_plan_ms
        )
        self.wake_ms = self.next_plan_ms + (IDLE_LEASE_CHECK_MS if self._can_be_late else 0)
        return (*withdrawn, *planned)

    def _plan(self, book: LeaseBook, now_ms: int, cluster_ms: int) -> Sequence[Command]:
        state = self._applier.machine.state
        indexes = state.indexes
        departed = self._clients.expired(indexes.clients, now_ms, state.settings.client_timeout_ms)
        expired = {node: book.leased(node, now_ms) for node in book.expired(now_ms)}
        newest = 0 if self._sessions is None or state.format == FORMAT else self._sessions.newest_format()
        excluded = frozenset(state.nodes) if self._pause_count else self._silent()
        observations = Observations(expired, excluded, departed, newest)
        view = PlanningView(state, self._in_flight, self._reservable)
        commands = tuple(map(self._with_heard, plan(view, observations, cluster_ms)))
        is_idle = not indexes.pending_count and not indexes.count(TaskState.RUNNING)
        self._full_plan_ms = now_ms + (IDLE_LEASE_CHECK_MS if is_idle else LEASE_CHECK_MS)
        wakeup_ms = next_wakeup_ms(state, cluster_ms)
        self._can_be_late = is_idle and wakeup_ms is None
        if wakeup_ms is not None:
            self._full_plan_ms = min(self._full_plan_ms, now_ms + wakeup_ms - cluster_ms)
        self._in_flight.proposed(commands)
        for command in commands:
            if isinstance(command, NodeLost):
                self._give_up(book, command)
        return commands

    def _with_heard(self, command: Command) -> Command:
        """Add to the loss of a node when it was last heard. Its attempts end at that time."""
        if not isinstance(command, NodeLost) or self._sessions is None:
            return command
        node = self._applier.machine.state.nodes[command.name]
        return replace(command, heard_ms=self._sessions.heard_ms(node))

    def _give_up(self, book: LeaseBook, command: NodeLost) -> None:
        """Renew the lease of a node no more. Call this before the command is proposed."""
        key = (command.name, command.incarnation)
        book.give_up(key, command.kept)
        if command.kept:
            count = len(command.kept)
            log.warning(
                "node %s (incarnation %d) is unreachable; %d attempts still have a lease", *key, count
            )
        else:
            self._given_up.add(key)
            log.warning("node %s (incarnation %d) is lost: its lease has ended", *key)

    def _plan_soon(self) -> None:
        """Let the loop call ``plan`` in its next turn, because something has changed."""
        self._full_plan_ms = self.next_plan_ms = self.wake_ms = 0

    def extra_commands(self, batch: Sequence[Command]) -> Sequence[Command]:
        """Return commands that start tasks in the same entry that creates them (``planner.place_new_tasks``)."""
        if self._book is None:
            return ()
        view = PlanningView(self._applier.machine.state, self._in_flight)
        extra = place_new_tasks(view, Observations(silent=self._silent()), batch)
        self._in_flight.proposed(extra)
        return extra

    def can_wait(self, commands: Sequence[Command]) -> bool:
        """See ``LeaderDuties.can_wait``.

        Reserving a busy slot for a task is not urgent if another task already waits for that slot and will start first.
        """
        nodes = self._applier.machine.state.nodes
        return all(
            isinstance(command, Occupy) and command.reserve and reserved_on(nodes[command.node], command.slot)
            for command in commands
        )

    def planned(self, commands: Sequence[Command], error: RaftdError | None) -> None:
        """See ``LeaderDuties.planned``."""
        self._in_flight.settled(commands)
        for command in commands:
            if isinstance(command, Occupy):
                self._reservable.touch(command.node)
        if error is None:
            self._plan_soon()
        else:
            # Do not plan again at once. The commands would fail again in every turn of the loop, for example as long as
            # there is too much uncommitted data.
            log.debug("%d planned commands were not applied: %s", len(commands), error)

    def stalled(self, stall_ms: int) -> None:
        """Extend the leases of all executors by the time for which the event loop was blocked.

        In this time, the leader could not receive their heartbeats.
        """
        if self._book is not None:
            self._book.stalled(stall_ms)
            self._clients.stalled(stall_ms)

    # --- leases, for raftd.node.sessions ----------------------------------------------------------------------

    @property
    def active(self) -> bool:
        """Whether this node leads."""
        return self._book is not None

    @property
    def lease_ms(self) -> int:
        """The length of an executor's lease."""
        return self._policy.lease_ms

    @property
    def heartbeat_ms(self) -> int:
        """The interval at which executors renew their lease."""
        return self._policy.heartbeat_ms

    def given_up(self, name: str, incarnation: int) -> bool:
        """Return whether this leader has already proposed to end all attempts of this incarnation of a node."""
        return (name, incarnation) in self._given_up

    def left_ms(self, name: str, incarnation: int) -> int | None:
        """Return after which time tasks of this node start elsewhere if no heartbeat arrives; None without a lease."""
        deadline_ms = None if self._book is None else self._book.deadline_ms((name, incarnation))
        return None if deadline_ms is None else max(0, deadline_ms - self._clock.monotonic_ms())

    def attempt_left_ms(self, attempt: Attempt) -> int | None:
        """Return after which time the task of an attempt starts elsewhere if no heartbeat of its node arrives."""
        if self._book is None:
            return None
        deadline_ms = self._book.attempt_deadline_ms((attempt.node, attempt.incarnation), attempt.token)
        return None if deadline_ms is None else max(0, deadline_ms - self._clock.monotonic_ms())

    def renew(self, name: str, incarnation: int, received_ms: int) -> tuple[AttemptLease, ...] | None:
        """Renew the lease of a node and those of its attempts.

        Returns:
            The attempts whose own lease is longer than that of the node; None if the lease has already ended.
        """
        attempts = self._attempt_leases(name)
        if self._book is None or not self._book.renew((name, incarnation), received_ms, attempts):
            return None
        return attempts

    def depart(self, name: str, incarnation: int) -> None:
        """End the lease of a worker that has shut down in good order, so that another one can use its name at once.

        If the state still has attempts on the worker, it may not have killed them yet. Then its lease must run out.
        """
        node = self._applier.machine.state.nodes.get(name)
        if self._book is None or node is None or node.role is not NodeRole.WORKER or node.task_ids:
            return
        self._book.expire((name, incarnation), self._clock.monotonic_ms())
        self._plan_soon()

    def _attempt_leases(self, name: str) -> tuple[AttemptLease, ...]:
        """Return the attempts on a node whose own lease is longer than that of the node.

        Measure how long they have run with the time of the last applied entry, not with this node's clock. The next
        leader must compute at least the same length, and its clock may be slower (``_new_book``).
        """
        state = self._applier.machine.state
        node = state.nodes.get(name)
        leases = []
        for task_id in () if node is None else node.occupants:
            attempt = state.tasks[task_id].attempts[-1]
            lease_ms = self._policy.attempt_lease_ms(state.cluster_time_ms - attempt.occupied_at_ms)
            if lease_ms > self._policy.lease_ms:
                leases.append(AttemptLease(attempt.token, lease_ms))
        return tuple(leases)

    def renew_client(self, client: str) -> int:
        """Record that a client has reported. Return within how many milliseconds it must report again."""
        self._clients.renew(client, self._clock.monotonic_ms())
        return self._applier.machine.state.settings.client_timeout_ms

    @contextmanager
    def placing_nothing(self) -> Iterator[None]:
        """Assign no task to any node during the ``with`` block."""
        self._pause_count += 1
        try:
            yield
        finally:
            self._pause_count -= 1
            self._plan_soon()

    def attached(self, names: frozenset[str]) -> None:
        """Set the names of the nodes whose executors are connected and can start tasks."""
        if self._book is not None:
            self._attached = names
            self._plan_soon()

    def _silent(self) -> frozenset[str]:
        return frozenset(name for name in self._applier.machine.state.nodes if name not in self._attached)

    def _withdrawals(self, now_ms: int, cluster_ms: int) -> Sequence[Command]:
        state = self._applier.machine.state
        if now_ms < self._next_withdrawals_ms or not state.indexes.reserving:
            return ()
        self._next_withdrawals_ms = now_ms + WITHDRAW_CHECK_MS
        commands = withdrawals(
            state, self._reservable.run_times, self._in_flight.stopping, self._silent(), cluster_ms
        )
        self._in_flight.proposed(commands)
        return commands

    # --- applied changes ----------------------------------------------------------------------------------------

    def _on_effects(self, index: int, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, NodeChanged):
                self._on_node(effect)
        if self._book is None:
            return
        self._plan_soon()
        self._reservable.learn(effects)
        if self._sessions is not None:
            self._sessions.on_effects(index, effects)

    def _on_node(self, effect: NodeChanged) -> None:
        node, book = effect.node, self._book
        if node.health is Health.UNREACHABLE:
            self._unreachable_ms.setdefault(node.name, self._clock.monotonic_ms())
        else:
            self._unreachable_ms.pop(node.name, None)
        if book is None:
            return
        key = (node.name, node.incarnation)
        if effect.change is NodeChange.LOST:
            book.forget(key)
            self._given_up.discard(key)
        elif effect.change is NodeChange.UNREACHABLE:
            book.mark_unreachable(key)
        elif effect.change is NodeChange.UP:
            before = self._incarnations.get(node.name)
            if before is not None and before != node.incarnation:
                book.forget((node.name, before))
            self._incarnations[node.name] = node.incarnation
            book.grant(key, self._clock.monotonic_ms())


def _not_lost(state: State) -> list[Node]:
    return [node for node in state.nodes.values() if node.health is not Health.LOST]


_ELECTION = {
    raft.Role.PRE_CANDIDATE: "hears from no leader, and asks the other voters whether they would vote for it",
    raft.Role.CANDIDATE: "starts an election",
}


class LeadershipState:
    """The current leader, and whether this node serves as the leader.

    Args:
        own: this node's store id.

    Attributes:
        role: the role of this node.
        leader: the store id of the leader; 0 if it is not known.
        term: the term in which this node serves as the leader; 0 while it does not.
        leading: does the work of the leader; set when the loop starts.
    """

    def __init__(self, own: raft.NodeId) -> None:
        self._own = own
        self.role = raft.Role.FOLLOWER
        self.leader: raft.NodeId = raft.NO_NODE
        self.term = 0
        self.leading: LeaderDuties | None = None
        self._changed = asyncio.Event()

    @property
    def serves(self) -> bool:
        """Whether this node leads and may answer calls, because it has applied the first entry of its own term."""
        return self.term != 0

    async def changed(self) -> None:
        """Wait until the leader changes, or until this node starts or stops serving as the leader."""
        await self._changed.wait()

    def become(self, soft: raft.SoftState) -> bool:
        """Store the new role and leader from the core; return whether this node has just lost the leadership."""
        lost = self.role is raft.Role.LEADER and soft.role is not raft.Role.LEADER
        if soft.role is not self.role and soft.role in _ELECTION:
            log.info("this node %s", _ELECTION[soft.role])
        elif soft.leader not in (self.leader, raft.NO_NODE, self._own):
            log.info("this node follows store %016x", soft.leader)
        self.role, self.leader = soft.role, soft.leader
        if lost:
            self.end()
        self.announce()
        return lost

    def settle(self, term: int, applied_term: int) -> None:
        """Begin to serve as the leader once the first entry of this term is applied.

        Then this node has applied all entries that were committed in earlier terms, too.
        """
        if (
            self.role is raft.Role.LEADER
            and not self.term
            and self.leading is not None
            and applied_term == term
        ):
            self.term = term
            self.leading.begin(term)
            self.announce()

    def end(self) -> None:
        """Stop serving as the leader."""
        if self.term and self.leading is not None:
            self.term = 0
            self.leading.end()

    def not_leader(self) -> RaftdError:
        """Return the error for a call that only the leader can answer, because this node does not lead."""
        if self.leader in (raft.NO_NODE, self._own):
            return no_leader()
        return NotLeader(f"this node does not lead; store {self.leader:016x} does")

    def announce(self) -> None:
        """Wake the callers that wait for a change."""
        self._changed.set()
        self._changed = asyncio.Event()


STALL_MS = 1_000
"""Transfer the leadership if a write takes longer than this.

The core steps down after twice this time. On a busy machine, writes to a healthy disk take up to a few hundred
milliseconds.
"""


RETRY_ELECTIONS = 8
"""Repeat a transfer after this many election timeouts. The pause doubles after each repetition.

The target may have failed, so the next transfer goes to another node. The pause grows, because the leadership would
otherwise move in a circle when all disks are full.
"""

LONGEST_RETRY_ELECTIONS = 1_024


class DiskFailover:
    """Transfers the leadership to another node while this node's disk is full or stalled (thesis §3.10).

    If the disk is stalled and no other node takes over, the core steps down after ``Config.disk_stall_ticks``. If the
    disk is full, the core does nothing, because it does not know about that.

    Args:
        raw: the core.
    """

    def __init__(self, raw: RawNode) -> None:
        self._raw = raw
        self._next_tick = 0
        """Do not transfer the leadership again before this tick of the core."""
        self._pause_elections = RETRY_ELECTIONS
        self._tried: set[raft.NodeId] = set()
        """Nodes to which this node has transferred the leadership since its disk became full or slow.

        If one of them has transferred it back, the disk of that node may be full, too.
        """

    def successor(self) -> raft.NodeId:
        """Return the active voter with the longest log, preferably one that was not tried yet; 0 if there is none."""
        status = self._raw.status()
        voters = [
            row
            for row in status.progress
            if row.node != status.id and row.node in status.configuration.voters
        ]
        # At each check of the quorum, the core sets ``recent_active`` to False for all voters. Right after that, none
        # of them seems active. Then use the voters that receive the log without errors.
        rows = [row for row in voters if row.recent_active] or [
            row for row in voters if row.state == ProgressState.REPLICATE.value
        ]
        rows.sort(key=lambda row: (row.node not in self._tried, row.match_index), reverse=True)
        return rows[0].node if rows else raft.NO_NODE

    def check(self, *, disk_full: bool, stalled_ms: int) -> None:
        """Transfer the leadership if the disk is full or stalled.

        If no other node takes over, repeat the transfer, but less and less often.
        """
        reason = "the disk is full" if disk_full else "the disk is stalled" if stalled_ms > STALL_MS else ""
        state = self._raw.state
        if not reason:
            self._next_tick, self._pause_elections = 0, RETRY_ELECTIONS
            self._tried.clear()
            return
        if state.ticks < self._next_tick or state.role is not raft.Role.LEADER:
            return
        if successor := self.successor():
            self._next_tick = state.ticks + self._pause_elections * state.config.election_ticks
            self._pause_elections = min(2 * self._pause_elections, LONGEST_RETRY_ELECTIONS)
            if successor in self._tried:
                self._tried.clear()  # Every voter was tried; start again.
            self._tried.add(successor)
            log.warning("transferring the leadership to store %016x, because %s", successor, reason)
            self._raw.transfer_leadership(successor)
