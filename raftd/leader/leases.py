"""The leases that a leader has granted: to nodes, to their attempts, and to clients (docs/internals/attach.md)."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from raftd.node.member_context import MemberContext
from raftd.scheduler.state.attach import AttemptLease, LeasePolicy, LeaseTable
from raftd.scheduler.state.commands import NodeLost
from raftd.scheduler.state.model import Attempt, FencingToken, Health, Node
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Effect, NodeChange, NodeChanged

log = logging.getLogger(__name__)


class ClientLeases:
    """The times of the last reports of clients. Some tasks are cancelled when their client is gone.

    Only the leader knows these times (docs/internals/decisions/scheduling.md). A new leader has not received any
    reports yet, so it gives each client a full timeout.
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


class NodeLeases:
    """The leases of the nodes and of their attempts. There are none while this node does not lead."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._policy = LeasePolicy()
        self._book: LeaseTable | None = None
        self._given_up: set[tuple[str, int]] = set()
        self._incarnations: dict[str, int] = {}
        self._unreachable_ms: dict[str, int] = {}
        """For each unreachable node, the time at which this node learned that from the log. Followers note it, too."""
        member.applier.on_effects(self._on_effects)
        member.applier.on_restored(
            self._unreachable_ms.clear
        )  # the snapshot may hide that a node was up in between

    def begin(self) -> None:
        """Give every node that is up a new lease, which begins now, because this node starts to lead."""
        state = self._member.state
        self._policy = LeasePolicy(lease_ms=state.settings.lease_ms)
        self._book = self._new_book(state)
        self._incarnations = {node.name: node.incarnation for node in _live_nodes(state)}
        self._given_up.clear()

    def _new_book(self, state: State) -> LeaseTable:
        """Return the leases of all nodes and attempts that an earlier leader may have granted.

        This leader does not know when they were last renewed, but it was before now. It does not know their lengths
        either. But an attempt's lease never shrinks, and this leader has applied everything that the earlier one had
        applied when it computed the length. So the length for now is at least as long.

        No leader renews the leases of an unreachable node. So an election does not start the wait for it again.
        """
        now_ms = self._member.clock.monotonic_ms()
        nodes = {(node.name, node.incarnation): node for node in _live_nodes(state)}
        book = LeaseTable(self._policy, nodes, now_ms)
        for key, node in nodes.items():
            book.renew(key, self._unreachable_ms.get(node.name, now_ms), self._attempt_leases(node.name))
            if node.health is Health.UNREACHABLE:
                book.mark_unreachable(key)
        return book

    def end(self) -> None:
        """Forget all leases, because this node no longer leads."""
        self._book = None

    def stalled(self, stall_ms: int) -> None:
        """Extend all leases by the time for which the event loop was blocked, and could not receive heartbeats."""
        if self._book is not None:
            self._book.record_stall(stall_ms)

    def expired(self, now_ms: int) -> dict[tuple[str, int], frozenset[FencingToken]]:
        """Return the nodes whose lease has ended, each with those of its attempts that still have a lease."""
        book = self._book
        return {} if book is None else {node: book.leased(node, now_ms) for node in book.expired(now_ms)}

    def give_up(self, command: NodeLost) -> None:
        """Renew the lease of a node no more. Call this before the command is proposed."""
        key = (command.name, command.incarnation)
        if self._book is not None:
            self._book.revoke(key, command.kept)
        if command.kept:
            count = len(command.kept)
            log.warning("node %s (incarnation %d) is unreachable; %d attempts still hold leases", *key, count)
        else:
            self._given_up.add(key)
            log.warning("node %s (incarnation %d) is lost: lease expired", *key)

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

    def ttl_ms(self, name: str, incarnation: int) -> int | None:
        """Return after which time tasks of this node start elsewhere if no heartbeat arrives; None without a lease."""
        deadline_ms = None if self._book is None else self._book.deadline_ms((name, incarnation))
        return None if deadline_ms is None else max(0, deadline_ms - self._member.clock.monotonic_ms())

    def attempt_ttl_ms(self, attempt: Attempt) -> int | None:
        """Return after which time the task of an attempt starts elsewhere if no heartbeat of its node arrives."""
        if self._book is None:
            return None
        deadline_ms = self._book.attempt_deadline_ms((attempt.node, attempt.incarnation), attempt.token)
        return None if deadline_ms is None else max(0, deadline_ms - self._member.clock.monotonic_ms())

    def renew(self, name: str, incarnation: int, received_ms: int) -> tuple[AttemptLease, ...] | None:
        """Renew the lease of a node and those of its attempts.

        Returns:
            The attempts whose own lease is longer than that of the node; None if the lease has already ended.
        """
        node = self._member.state.nodes.get(name)
        if node is not None and node.dismissal and not node.task_ids:
            # Let the lease run out: until then, the worker can copy its last output to the members. It needs no lease
            # any more, because it never gets another task. But without an answer, it would connect again and again.
            return ()
        attempts = self._attempt_leases(name)
        if self._book is None or not self._book.renew((name, incarnation), received_ms, attempts):
            return None
        return attempts

    def _attempt_leases(self, name: str) -> tuple[AttemptLease, ...]:
        """Return the attempts on a node whose own lease is longer than that of the node.

        Measure how long they have run with the time of the last applied entry, not with this node's clock. The next
        leader must compute at least the same length, and its clock may be slower (``_new_book``).
        """
        state = self._member.state
        node = state.nodes.get(name)
        leases = []
        for task_id in () if node is None else node.occupants:
            attempt = state.tasks[task_id].attempts[-1]
            lease_ms = self._policy.attempt_lease_ms(state.cluster_time_ms - attempt.occupied_at_ms)
            if lease_ms > self._policy.lease_ms:
                leases.append(AttemptLease(attempt.token, lease_ms))
        return tuple(leases)

    def _on_effects(self, _index: int, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, NodeChanged):
                self._on_node(effect)

    def _on_node(self, effect: NodeChanged) -> None:
        node, book = effect.node, self._book
        if node.health is Health.UNREACHABLE:
            self._unreachable_ms.setdefault(node.name, self._member.clock.monotonic_ms())
        else:
            self._unreachable_ms.pop(node.name, None)
        if book is None:
            return
        key = (node.name, node.incarnation)
        if effect.change in (NodeChange.LOST, NodeChange.STOPPED):
            self._incarnations.pop(node.name, None)
            book.remove(key)
            self._given_up.discard(key)
        elif effect.change is NodeChange.UNREACHABLE:
            book.mark_unreachable(key)
        elif effect.change is NodeChange.UP:
            previous = self._incarnations.get(node.name)
            if previous is not None and previous != node.incarnation:
                book.remove((node.name, previous))
            self._incarnations[node.name] = node.incarnation
            book.grant(key, self._member.clock.monotonic_ms())


def _live_nodes(state: State) -> list[Node]:
    return [node for node in state.nodes.values() if node.health is not Health.LOST]
