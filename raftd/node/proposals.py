"""Requests awaiting consensus: proposals, membership changes and linearizable reads.

Proposals that arrive while the loop is busy are batched into one entry, and complete when it is applied. Internal
commands, such as Vacate, and client commands have separate queues. Each entry draws from both, so neither starves the
other.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from raftd.codec.entries import encode_batch, encode_conf_change, to_core
from raftd.errors import (
    ChangePending,
    DeadlineExceeded,
    IncompatibleVersion,
    InvalidChange,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    PayloadTooLarge,
    RaftdError,
    TooManyUncommitted,
)
from raftd.node.clock import TIMESTAMP_INTERVAL_MS, ClusterClock
from raftd.raft import types as raft
from raftd.raft.membership import InvalidConfChange
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import ReadState
from raftd.raft.types import ReadContext
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.rules.submit_batching import submission_count
from raftd.scheduler.state.commands import (
    Batch,
    Command,
    DeleteNode,
    Expire,
    Header,
    MarkStopping,
    MembershipChange,
    NodeLost,
    Occupy,
    OccupyNew,
    RecordBlob,
    RegisterNode,
    SetWaiting,
    UseFormat,
    Vacate,
)
from raftd.scheduler.state.replies import Reply
from raftd.scheduler.validation.membership import validate_changes

MAX_BATCH_BYTES = 768 * 1024
"""The batch size limit, chosen so that an entry fits in a 1 MiB message. A single proposal may exceed it."""

MAX_INTERNAL_COMMANDS = 128
"""The limit on internal commands per entry. A single proposal may exceed it."""

MAX_UNAPPLIED_INTERNAL = 128
MAX_UNAPPLIED_CLIENT = 1024
"""A queue pauses while this many of its commands are appended but unapplied.

Appended commands cannot be overtaken, so an overloaded leader must keep its backlog in the queues. Doubling the
internal limit doubled client latency during a large job array, and barely sped up the array.
"""

MAX_CLIENT_COMMANDS = 512
"""The limit on client commands per entry, since applying blocks everything else. A single proposal may exceed it."""

LINGER_S = 0.01
"""The longest that a non-urgent proposal waits to be batched with others.

With thousands of short tasks, all starts and results within 10 ms share one entry, one write and one message per node,
so the entry rate does not grow with the task rate.
"""

MAX_QUEUED_BYTES = 64 * 1024 * 1024
"""The size limit of the client queue."""

INTERNAL_COMMANDS = frozenset(
    (
        Vacate,
        RegisterNode,
        DeleteNode,
        SetWaiting,
        Occupy,
        OccupyNew,
        MarkStopping,
        NodeLost,
        Expire,
        RecordBlob,
    )
)
"""Commands that keep already accepted work moving.

They share a queue with all plans to preserve their order. If a NodeLost overtook a Vacate from that node, for example,
the task would run again.
"""


@dataclass(slots=True, eq=False)
class Proposal:
    """One caller's commands.

    Attributes:
        commands: applied in order, in a single entry.
        size_bytes: their estimated encoded size, for batch limits.
        expires_at: the caller's deadline, in event loop time. An expired proposal is not appended.
        done: resolves to one reply per command, or fails with a ``RaftdError``.
        append_at: the event loop time until which it may linger for batching.
        appended: whether it is in the log, where a later leader may still commit it.
        internal: whether it is a plan or consists only of ``INTERNAL_COMMANDS``.
        count: its weight against the queue limits. Merged submissions count individually, as each takes time to apply.
    """

    commands: tuple[Command, ...]
    size_bytes: int
    expires_at: float
    done: asyncio.Future[tuple[Reply, ...]]
    append_at: float = 0.0
    appended: bool = False
    internal: bool = False
    count: int = 0

    def linger(self, wake: Callable[[], None]) -> None:
        """Wait briefly for other proposals to batch with, then ``wake`` the loop."""
        loop = self.done.get_loop()
        self.append_at = loop.time() + LINGER_S
        loop.call_at(self.append_at, wake)


@dataclass(slots=True, eq=False)
class ProposedChange:
    """A proposed membership change.

    Attributes:
        changes: applied atomically.
        expires_at: the caller's deadline, in event loop time. An expired change is not appended.
        done: resolves to the log index once applied, or fails with a ``RaftdError``.
        appended: whether it is in the log, where a later leader may still commit it.
    """

    changes: tuple[MembershipChange, ...]
    expires_at: float
    done: asyncio.Future[int]
    appended: bool = False


@dataclass(slots=True)
class _PendingEntry:
    term: int
    proposals: list[Proposal] = field(default_factory=list)


@dataclass(slots=True)
class _Queue:
    """A FIFO proposal queue with flow control.

    Attributes:
        limit: the maximum number of commands per entry.
        max_unapplied: the queue pauses when ``unapplied`` reaches this.
        size_bytes: the total size of the waiting proposals.
        append_at: the earliest ``Proposal.append_at`` since the queue was last empty.
        unapplied: how many of its commands are appended but not yet applied.
    """

    limit: int
    max_unapplied: int
    waiting: deque[Proposal] = field(default_factory=deque)
    size_bytes: int = 0
    append_at: float = math.inf
    unapplied: int = 0

    def dequeue(self, batch: list[Proposal], now: float) -> None:
        """Move proposals into ``batch``, up to the size and count limits."""
        free_bytes, count = MAX_BATCH_BYTES - sum([item.size_bytes for item in batch]), 0
        while self.waiting:
            proposal = self.waiting[0]
            if (batch and proposal.size_bytes > free_bytes) or (
                count and count + proposal.count > self.limit
            ):
                return
            self.waiting.popleft()
            self.size_bytes -= proposal.size_bytes
            if proposal.expires_at <= now:
                fail([proposal], DeadlineExceeded("timed out before the command was proposed"))
            elif not proposal.done.done():
                batch.append(proposal)
                free_bytes -= proposal.size_bytes
                count += proposal.count
        self.append_at = math.inf

    def fail(self, error: RaftdError) -> None:
        """Fail the waiting proposals."""
        fail(self.waiting, error)
        self.waiting, self.size_bytes, self.append_at = deque(), 0, math.inf


class ProposalTracker:
    """Tracks proposals from when they are queued until they are applied."""

    def __init__(self) -> None:
        self._internal = _Queue(MAX_INTERNAL_COMMANDS, MAX_UNAPPLIED_INTERNAL)
        self._clients = _Queue(MAX_CLIENT_COMMANDS, MAX_UNAPPLIED_CLIENT)
        self._appended: dict[int, _PendingEntry] = {}

    def __len__(self) -> int:
        return len(self._internal.waiting) + len(self._clients.waiting)

    def is_due(self, now: float) -> bool:
        """Return whether an unpaused queue has a proposal that cannot linger any longer."""
        return any(queue.append_at <= now for queue in self._ready_queues())

    def _ready_queues(self) -> list[_Queue]:
        queues = (self._internal, self._clients)
        return [queue for queue in queues if queue.waiting and queue.unapplied < queue.max_unapplied]

    def add(self, proposal: Proposal) -> None:
        """Queue a proposal.

        Raises:
            TooManyUncommitted: too many client proposals are queued.
        """
        if proposal.internal or INTERNAL_COMMANDS.issuperset(map(type, proposal.commands)):
            queue, proposal.internal, proposal.count = self._internal, True, len(proposal.commands)
        else:
            queue, proposal.count = self._clients, sum(map(submission_count, proposal.commands))
            if queue.waiting and queue.size_bytes + proposal.size_bytes > MAX_QUEUED_BYTES:
                raise TooManyUncommitted(
                    f"the proposal queue is full: {queue.size_bytes} bytes (limit: {MAX_QUEUED_BYTES})",
                    hint="retry shortly",
                )
        queue.size_bytes += proposal.size_bytes
        queue.waiting.append(proposal)
        queue.append_at = min(queue.append_at, proposal.append_at)

    def dequeue(self, now: float) -> list[Proposal]:
        """Dequeue the next batch, which may be empty. Expired proposals are failed."""
        batch: list[Proposal] = []
        for queue in self._ready_queues():
            queue.dequeue(batch, now)
        return batch

    def reject_clients(self, error: RaftdError) -> None:
        """Fail all queued client proposals."""
        self._clients.fail(error)

    def appended(self, index: int, term: int, proposals: Sequence[Proposal]) -> None:
        """Record the log position of a batch."""
        self._appended[index] = _PendingEntry(term, list(proposals))
        for proposal in proposals:
            proposal.appended = True
            (self._internal if proposal.internal else self._clients).unapplied += proposal.count

    def applied(self, index: int, term: int, replies: Sequence[Reply]) -> None:
        """Complete the proposals at an applied index, or fail them if another leader overwrote their entry."""
        entry = self._appended.pop(index, None)
        if entry is None:
            return
        for proposal in entry.proposals:
            (self._internal if proposal.internal else self._clients).unapplied -= proposal.count
        if entry.term != term:
            fail(entry.proposals, NotLeader("the command had no effect: another leader overwrote its entry"))
            return
        # The entry may begin with a UseFormat that belongs to no proposal.
        start = len(replies) - sum([len(proposal.commands) for proposal in entry.proposals])
        for proposal in entry.proposals:
            stop = start + len(proposal.commands)
            if not proposal.done.done():
                proposal.done.set_result(tuple(replies[start:stop]))
            start = stop

    def fail_appended(self, error: RaftdError) -> None:
        """Fail the appended proposals. Their outcome is unknown, since the next leader may still commit them."""
        appended, self._appended = self._appended, {}
        self._internal.unapplied = self._clients.unapplied = 0
        for entry in appended.values():
            fail(entry.proposals, error)

    def fail_queued(self, error: RaftdError) -> None:
        """Fail the queued proposals, which are guaranteed never to be appended."""
        self._internal.fail(error)
        self._clients.fail(error)


def fail(proposals: Iterable[Proposal], error: RaftdError) -> None:
    """Fail the proposals that are still pending."""
    _fail_futures((proposal.done for proposal in proposals), error)


class Proposer:
    """Appends proposals and membership changes to the log, and delivers their results.

    Args:
        machine: the applied state, for validating membership changes.
        cluster_clock: timestamps new entries.
        random_u64: draws each new entry's random number.
        not_leader: returns the error to report when this node is not the leader.
        extra_commands: given a batch, returns commands to piggyback on it, such as placements for its new tasks.
    """

    def __init__(
        self,
        raw: RawNode,
        machine: StateMachine,
        cluster_clock: ClusterClock,
        random_u64: Callable[[], int],
        not_leader: Callable[[], RaftdError],
        extra_commands: Callable[[Sequence[Command]], Proposal | None] = lambda _: None,
    ) -> None:
        self._raw = raw
        self._machine = machine
        self._cluster_clock = cluster_clock
        self._random_u64 = random_u64
        self._not_leader = not_leader
        self._extra_commands = extra_commands
        self._proposals = ProposalTracker()
        self._timestamp_ms = 0
        self._changes: deque[ProposedChange] = deque()
        self._appended_changes: dict[int, tuple[int, ProposedChange]] = {}

    @property
    def has_queued(self) -> bool:
        """Whether a proposal or membership change is waiting to be appended."""
        return bool(self._proposals or self._changes)

    def is_due(self, now: float) -> bool:
        """Return whether a proposal must be appended now."""
        return self._proposals.is_due(now)

    def add(self, proposal: Proposal) -> None:
        """Queue a proposal. Raises ``TooManyUncommitted``."""
        self._proposals.add(proposal)

    def add_change(self, change: ProposedChange) -> None:
        """Queue a membership change."""
        self._changes.append(change)

    def append_queued(self, now: float) -> None:
        """Append all eligible internal commands, one client batch, and any membership changes."""
        self._shed_client_load()
        has_more = self._proposals.is_due(now)
        while has_more and (batch := self._proposals.dequeue(now)):
            has_more = batch[-1].internal
            # Placements for the batch's new tasks go last, because replies are matched to commands by position.
            extra = self._extra_commands([command for proposal in batch for command in proposal.commands])
            batch += [extra] if extra is not None else []
            try:
                data = self._encode(batch)
            except (ValueError, IncompatibleVersion):
                # Append the proposals individually to isolate the unencodable one. The extra commands will be rejected,
                # as they can only place tasks created in the same entry. That is harmless: a later plan places them.
                for proposal in batch:
                    self._append_single(proposal)
            else:
                self._append(batch, data)
        while self._changes:
            change = self._changes.popleft()
            if change.done.done():
                continue
            try:
                self._append_change(change, now)
            except RaftdError as error:
                change.done.set_exception(error)

    def persist_time_if_idle(self) -> None:
        """Append an empty batch to persist the cluster time after ``TIMESTAMP_INTERVAL_MS`` without an entry.

        Otherwise, restarting an idle cluster 23 hours into a task's one-day delay would reset the whole delay.
        """
        timestamp_ms = max(self._timestamp_ms, self._machine.state.cluster_time_ms)
        if timestamp_ms and self._cluster_clock.now_ms() - timestamp_ms >= TIMESTAMP_INTERVAL_MS:
            self._append([], self._encode([]))

    def _shed_client_load(self) -> None:
        """Reject client proposals once three quarters of the uncommitted quota is used.

        The rest is reserved for internal commands, so that tasks can finish even when commits are slow.
        """
        quota = self._raw.state.quota
        if quota.bytes * 4 > quota.limit_bytes * 3:
            self._proposals.reject_clients(
                TooManyUncommitted(
                    f"{quota.bytes} bytes are uncommitted (limit for clients: {quota.limit_bytes * 3 // 4})",
                    hint="retry shortly",
                )
            )

    def applied(self, entry: raft.Entry, replies: Sequence[Reply]) -> None:
        """Deliver an applied entry's results to its proposers."""
        self._proposals.applied(entry.index, entry.term, replies)
        term, change = self._appended_changes.pop(entry.index, (0, None))
        if change is None or change.done.done():
            return
        if entry.term == term and entry.type is raft.EntryType.CONF_CHANGE:
            change.done.set_result(entry.index)
        else:
            change.done.set_exception(_change_pending_error())

    def leadership_lost(self) -> None:
        """Fail all proposals. The next leader may still commit those that were appended."""
        self._fail_all(
            self._not_leader(),
            OutcomeUnknown(
                "leadership lost before the command was committed", hint="retry with the same request id"
            ),
        )

    def close(self, error: RaftdError) -> None:
        """Fail all proposals on shutdown."""
        self._fail_all(error, OutcomeUnknown("this node shut down before the command was applied"))

    def _fail_all(self, queued: RaftdError, appended: RaftdError) -> None:
        self._proposals.fail_queued(queued)
        self._proposals.fail_appended(appended)
        _fail_futures((change.done for change in self._changes), queued)
        _fail_futures((change.done for _, change in self._appended_changes.values()), appended)
        self._changes.clear()
        self._appended_changes.clear()

    def _append_change(self, change: ProposedChange, now: float) -> None:
        if change.expires_at <= now:
            raise DeadlineExceeded("timed out before the change was proposed")
        if self._raw.state.configuration.outgoing:
            raise _change_pending_error()
        rejection = validate_changes(self._machine.state, change.changes)
        if rejection is not None and rejection.retryable:
            raise ChangePending(rejection.message, hint=rejection.hint)
        if rejection is not None:
            raise rejection.to_error()
        try:
            position = self._raw.propose_conf_change(
                to_core(change.changes), encode_conf_change(change.changes, self._machine.state.format)
            )
        except InvalidConfChange as error:
            raise InvalidChange(error.message) from None
        except ValueError as error:
            raise InvalidChange(f"cannot encode the change: {error}") from None
        except (raft.NotLeader, raft.ProposalDropped) as error:
            raise self._translate_error(error) from None
        # If another change is pending, the core appends a no-op instead, and ``applied`` fails the request.
        self._appended_changes[position.index] = (position.term, change)
        change.appended = True

    def _append_single(self, proposal: Proposal) -> None:
        try:
            data = self._encode([proposal])
        except ValueError as error:
            fail([proposal], InvalidRequest(f"cannot encode the command: {error}"))
        except IncompatibleVersion as error:
            fail([proposal], error)
        else:
            self._append([proposal], data)

    def _encode(self, batch: Sequence[Proposal]) -> bytes:
        state = self._machine.state
        commands = tuple(command for proposal in batch for command in proposal.commands)
        if state.next_format > state.format:  # in every entry, because any one of them may be dropped
            commands = (UseFormat(state.next_format), *commands)
        self._timestamp_ms = self._cluster_clock.now_ms()
        wall_ms = max(0, self._cluster_clock.wall_ms())
        formats = [command.format for command in commands if isinstance(command, UseFormat)]
        version = max([state.format, *formats])
        header = Header(self._timestamp_ms, self._random_u64(), version, wall_ms=wall_ms)
        return encode_batch(Batch(header, commands))

    def _append(self, batch: Sequence[Proposal], data: bytes) -> None:
        try:
            position = self._raw.propose(data)
        except raft.EntryTooLarge as error:
            if len(batch) > 1:
                # The sizes were underestimated. Append the proposals individually to isolate the oversized one.
                for proposal in batch:
                    self._append_single(proposal)
            else:
                fail(batch, PayloadTooLarge(error.message))
        except (raft.NotLeader, raft.ProposalDropped) as error:
            fail(batch, self._translate_error(error))
        else:
            self._proposals.appended(position.index, position.term, batch)

    def _translate_error(self, error: raft.NotLeader | raft.ProposalDropped) -> RaftdError:
        """Map the core's reason for dropping a proposal to a client-facing error."""
        match error:
            case raft.NotLeader():
                return self._not_leader()
            case raft.UncommittedLimit():
                return TooManyUncommitted(error.message, hint="retry shortly")
            case raft.TransferUnderWay():
                return NoLeader("leadership transfer in progress", hint="retry shortly")
        raise error


def _change_pending_error() -> RaftdError:
    return ChangePending("another membership change is in progress", hint="retry when it completes")


Waiter = asyncio.Future[None]
"""Resolves when the applied state is recent enough for a read."""


class ReadTracker:
    """Tracks linearizable reads through the ReadIndex protocol (thesis §6.4).

    Reads that arrive while the loop is busy share one *round* of leadership confirmation. Each round is identified by a
    *context* number, which the followers echo.
    """

    def __init__(self) -> None:
        self._contexts = itertools.count(1)
        self._queued: list[Waiter] = []
        self.urgent = False
        """Whether any queued read cannot wait for the next heartbeat."""
        self._in_flight: dict[ReadContext, list[Waiter]] = {}
        self._confirmed: list[tuple[int, int, list[Waiter]]] = []
        self._order = itertools.count()

    @property
    def queued(self) -> bool:
        """Whether any reads are waiting for a round to start."""
        return bool(self._queued)

    def add(self, waiter: Waiter, *, urgent: bool = True) -> None:
        """Queue a read."""
        self._queued.append(waiter)
        self.urgent = self.urgent or urgent

    def start_round(self) -> int:
        """Start a round for all queued reads, and return its context."""
        context = next(self._contexts)
        self._in_flight[context] = self._queued
        self._queued = []
        self.urgent = False
        return context

    def confirmed(self, states: Iterable[ReadState]) -> None:
        """Mark rounds as confirmed by a quorum. Their reads then wait for the read index to be applied."""
        for state in states:
            waiters = self._in_flight.pop(state.context, None)
            if waiters is not None:
                self.add_confirmed(state.index, *waiters)

    def add_confirmed(self, index: int, *waiters: Waiter) -> None:
        """Add reads whose index is already known, and only has to be applied."""
        heapq.heappush(self._confirmed, (index, next(self._order), list(waiters)))

    def applied(self, index: int) -> None:
        """Complete the confirmed reads up to the applied index."""
        while self._confirmed and self._confirmed[0][0] <= index:
            _, _, waiters = heapq.heappop(self._confirmed)
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    def dropped(self, contexts: Iterable[ReadContext], error: RaftdError) -> None:
        """Fail the reads in rounds that will never be confirmed."""
        for context in contexts:
            _fail_futures(self._in_flight.pop(context, []), error)

    def fail_all(self, error: RaftdError) -> None:
        """Fail all reads."""
        self.fail_queued(error)
        self.dropped(tuple(self._in_flight), error)
        while self._confirmed:
            _fail_futures(self._confirmed.pop()[2], error)

    def fail_queued(self, error: RaftdError) -> None:
        """Fail the reads that are not yet in a round."""
        queued, self._queued = self._queued, []
        _fail_futures(queued, error)


def _fail_futures(futures: Iterable[asyncio.Future[Any]], error: RaftdError) -> None:
    for future in futures:
        if not future.done():
            future.set_exception(error)
