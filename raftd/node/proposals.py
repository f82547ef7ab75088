"""Requests that wait for consensus: proposals, changes of the membership, and linearizable reads.

Proposals that arrive while the loop is busy share one entry. Their callers receive the replies when that entry is
applied. There are two queues: one for commands that keep the cluster running, for example those that record the end of
a task, and one for commands of clients. Each entry takes some of both, so neither waits for thousands of the other.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from raftd.codec.entries import encode_batch, encode_conf_change, to_core
from raftd.errors import (
    ChangePending,
    DeadlinePassed,
    InvalidChange,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    PayloadTooLarge,
    RaftdError,
    TooManyUncommitted,
    from_code,
)
from raftd.node.clock import TIMESTAMP_INTERVAL_MS, ClusterClock
from raftd.raft import types as raft
from raftd.raft.membership import InvalidConfChange
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import ReadState
from raftd.raft.types import ReadContext
from raftd.scheduler.rules.membership import validate_changes
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.rules.submit_batching import submission_count
from raftd.scheduler.state.commands import (
    Batch,
    Command,
    Expire,
    ForgetNode,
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

MAX_BATCH_BYTES = 768 * 1024
"""The maximum size of a batch, so that an entry fits into one message of 1 MiB. A single larger proposal is allowed."""

MAX_INTERNAL_COMMANDS = 128
"""The maximum number of ends and placements in one entry. A single proposal with more commands is allowed."""

MAX_UNAPPLIED_INTERNAL = 128
MAX_UNAPPLIED_CLIENT = 1024
"""A queue waits while this many of its commands are in the log and not applied yet.

Commands in the log cannot be overtaken. So if the leader is late, the backlog must stay in the queue. With twice as
much upkeep, a client waited twice as long beside a large array, and the array ran only a little faster.
"""

MAX_CLIENT_COMMANDS = 512
"""The maximum number of client commands in one entry, because everything else waits while they are applied.

A single call with more commands is allowed.
"""

LINGER_S = 0.01
"""A proposal that can wait is appended after this time at the latest, or earlier together with others.

Example: thousands of short tasks run. Then everything that starts and ends within 10 ms shares one entry, one write and
one message to each node. So the number of entries does not grow with the number of tasks.
"""

MAX_QUEUED_BYTES = 64 * 1024 * 1024
"""The maximum size of client proposals that are not appended yet."""

INTERNAL_COMMANDS = frozenset(
    (
        Vacate,
        RegisterNode,
        ForgetNode,
        SetWaiting,
        Occupy,
        OccupyNew,
        MarkStopping,
        NodeLost,
        Expire,
        RecordBlob,
    )
)
"""Commands that keep the cluster running: they end or place tasks that were accepted already.

They share one queue with all plans, and so keep their order. For example, if the loss of a node overtook the end of one
of its tasks, that task would run again.
"""


@dataclass(slots=True, eq=False)
class Proposal:
    """The commands of one caller.

    Attributes:
        commands: applied in order, in one entry.
        size_bytes: their approximate encoded size, by which batches are limited.
        expires_at: the loop time after which the caller no longer waits. Nothing is appended for it then.
        done: receives one reply per command, or a ``RaftdError``.
        append_at: the loop time until which it can wait for other proposals, to share an entry with them.
        appended: whether it is in the log. Then the next leader may commit it, even if this node loses the leadership.
        upkeep: whether it is a plan, or has only commands of ``INTERNAL_COMMANDS``.
        count: how many commands it has in the queue. Each merged submission counts, because each takes its time.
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
    """A change of the membership.

    Attributes:
        changes: take effect together.
        expires_at: the loop time after which the caller no longer waits. Nothing is appended for it then.
        done: receives the index of the entry when it is applied, or a ``RaftdError``.
        appended: whether it is in the log. Then the next leader may commit it, even if this node loses the leadership.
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
    """Proposals in the order of their arrival.

    Attributes:
        limit: how many of their commands one entry takes.
        max_unapplied: it waits while ``unapplied`` has reached this number.
        size_bytes: the size of the waiting proposals.
        append_at: the earliest ``Proposal.append_at`` since the queue was last empty.
        unapplied: how many commands have gone from here into the log, and are not applied yet.
    """

    limit: int
    max_unapplied: int
    waiting: deque[Proposal] = field(default_factory=deque)
    size_bytes: int = 0
    append_at: float = math.inf
    unapplied: int = 0

    def take(self, batch: list[Proposal], now: float) -> None:
        """Move proposals into the batch of the next entry."""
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
                fail([proposal], DeadlinePassed("the deadline passed before the command was proposed"))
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
    """The proposals that are not applied yet: queued ones, and those that are already in the log."""

    def __init__(self) -> None:
        self._internal = _Queue(MAX_INTERNAL_COMMANDS, MAX_UNAPPLIED_INTERNAL)
        self._clients = _Queue(MAX_CLIENT_COMMANDS, MAX_UNAPPLIED_CLIENT)
        self._appended: dict[int, _PendingEntry] = {}

    def __len__(self) -> int:
        return len(self._internal.waiting) + len(self._clients.waiting)

    def is_due(self, now: float) -> bool:
        """Return whether a queued proposal may be appended, and should not wait any longer."""
        return any(queue.append_at <= now for queue in self._ready())

    def _ready(self) -> list[_Queue]:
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
                    f"{queue.size_bytes} bytes wait to be proposed; the limit is {MAX_QUEUED_BYTES}",
                    try_="try again in a moment",
                )
        queue.size_bytes += proposal.size_bytes
        queue.waiting.append(proposal)
        queue.append_at = min(queue.append_at, proposal.append_at)

    def take(self, now: float) -> list[Proposal]:
        """Return the proposals for the next entry; empty if none may be appended now. Expired proposals fail."""
        batch: list[Proposal] = []
        for queue in self._ready():
            queue.take(batch, now)
        return batch

    def reject_clients(self, error: RaftdError) -> None:
        """Fail all queued proposals of clients."""
        self._clients.fail(error)

    def appended(self, index: int, term: int, proposals: Sequence[Proposal]) -> None:
        """Record that these proposals are in the entry (index, term)."""
        self._appended[index] = _PendingEntry(term, list(proposals))
        for proposal in proposals:
            proposal.appended = True
            (self._internal if proposal.internal else self._clients).unapplied += proposal.count

    def applied(self, index: int, term: int, replies: Sequence[Reply]) -> None:
        """Give the replies of the applied entry (index, term) to the callers.

        The callers get an error if another leader has overwritten the entry that contained their proposals.
        """
        entry = self._appended.pop(index, None)
        if entry is None:
            return
        for proposal in entry.proposals:
            (self._internal if proposal.internal else self._clients).unapplied -= proposal.count
        if entry.term != term:
            fail(
                entry.proposals,
                NotLeader("the command had no effect: an entry of another leader replaced it"),
            )
            return
        start = 0
        for proposal in entry.proposals:
            stop = start + len(proposal.commands)
            if not proposal.done.done():
                proposal.done.set_result(tuple(replies[start:stop]))
            start = stop

    def fail_appended(self, error: RaftdError) -> None:
        """Fail the proposals that are in the log. Their outcome is unknown: the next leader may still commit them."""
        appended, self._appended = self._appended, {}
        self._internal.unapplied = self._clients.unapplied = 0
        for entry in appended.values():
            fail(entry.proposals, error)

    def fail_queued(self, error: RaftdError) -> None:
        """Fail the queued proposals. They were not appended, and never will be."""
        self._internal.fail(error)
        self._clients.fail(error)


def fail(proposals: Sequence[Proposal] | deque[Proposal], error: RaftdError) -> None:
    """Fail every proposal whose caller still waits."""
    for proposal in proposals:
        if not proposal.done.done():
            proposal.done.set_exception(error)


class Proposer:
    """Creates entries for proposals and changes of the membership, and gives the results to the callers.

    Args:
        raw: the core.
        machine: the applied state, against which a change of the membership is checked.
        cluster_clock: the time for new entries.
        random_u64: the random number for new entries.
        not_leader: returns the error for callers while this node does not lead.
        extra_commands: receives the commands of a new entry, and returns further commands for this entry, for example
            to start its new tasks.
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
        self._stamped_ms = 0
        self._changes: deque[ProposedChange] = deque()
        self._appended_changes: dict[int, tuple[int, ProposedChange]] = {}

    @property
    def has_queued(self) -> bool:
        """Whether a proposal or a change of the membership was not appended yet."""
        return bool(self._proposals or self._changes)

    def is_due(self, now: float) -> bool:
        """Return whether a proposal must be appended now."""
        return self._proposals.is_due(now)

    def add(self, proposal: Proposal) -> None:
        """Queue a proposal. Raises TooManyUncommitted."""
        self._proposals.add(proposal)

    def add_change(self, change: ProposedChange) -> None:
        """Queue a change of the membership."""
        self._changes.append(change)

    def append_queued(self, now: float) -> None:
        """Append the upkeep that may be appended now, and one batch of the clients' proposals."""
        self._shed_client_load()
        more = self._proposals.is_due(now)
        while more and (batch := self._proposals.take(now)):
            more = batch[-1].internal
            # The extra commands start tasks that the batch creates. Add them at the end: an entry has one reply per
            # command, in the same order, and the first replies must be those to the batch.
            extra = self._extra_commands([command for proposal in batch for command in proposal.commands])
            batch += [extra] if extra is not None else []
            try:
                data = self._encode(batch)
            except ValueError:
                # One proposal contains a value that cannot be encoded. Append each proposal separately, so that only
                # this one fails. The extra commands are refused, too: they can only start tasks that are created in the
                # same entry. This does no harm, because the leader starts the new tasks later.
                for proposal in batch:
                    self._append_alone(proposal)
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

    def stamp_if_idle(self) -> None:
        """Append an entry without commands if no entry was appended for ``TIMESTAMP_INTERVAL_MS``.

        It stores the cluster time. Example: a task has a delay of one day, and the cluster is idle. Without such
        entries, the whole delay would start again if the cluster restarted after 23 hours.
        """
        stamped_ms = max(self._stamped_ms, self._machine.state.cluster_time_ms)
        if stamped_ms and self._cluster_clock.now_ms() - stamped_ms >= TIMESTAMP_INTERVAL_MS:
            self._append([], self._encode([]))

    def _shed_client_load(self) -> None:
        """Refuse proposals of clients if the uncommitted entries have reached three quarters of their maximum size.

        The last quarter is for upkeep, so that tasks can end even if the quorum is slow.
        """
        quota = self._raw.state.quota
        if quota.bytes * 4 > quota.limit_bytes * 3:
            self._proposals.reject_clients(
                TooManyUncommitted(
                    f"{quota.bytes} bytes are proposed and not committed; for clients the limit is "
                    f"{quota.limit_bytes * 3 // 4}",
                    try_="try again in a moment",
                )
            )

    def applied(self, entry: raft.Entry, replies: Sequence[Reply]) -> None:
        """Give the result of an applied entry to the callers that wait for it."""
        self._proposals.applied(entry.index, entry.term, replies)
        term, change = self._appended_changes.pop(entry.index, (0, None))
        if change is None or change.done.done():
            return
        if entry.term == term and entry.type is raft.EntryType.CONF_CHANGE:
            change.done.set_result(entry.index)
        else:
            change.done.set_exception(_change_pending_error())

    def leadership_lost(self) -> None:
        """Fail all proposals. Those that are already in the log may still be committed by the next leader."""
        self._fail_all(
            self._not_leader(),
            OutcomeUnknown(
                "this node lost the leadership before the command was committed",
                try_="retry under the same request id",
            ),
        )

    def close(self, error: RaftdError) -> None:
        """Give an error to all callers that still wait, because this node stops."""
        self._fail_all(error, OutcomeUnknown("this node shut down before the command was applied"))

    def _fail_all(self, queued: RaftdError, appended: RaftdError) -> None:
        self._proposals.fail_queued(queued)
        self._proposals.fail_appended(appended)
        changes = [(change, queued) for change in self._changes]
        changes += [(change, appended) for _, change in self._appended_changes.values()]
        self._changes.clear()
        self._appended_changes.clear()
        for change, error in changes:
            if not change.done.done():
                change.done.set_exception(error)

    def _append_change(self, change: ProposedChange, now: float) -> None:
        if change.expires_at <= now:
            raise DeadlinePassed("the deadline passed before the change was proposed")
        if self._raw.state.configuration.outgoing:
            raise _change_pending_error()
        rejection = validate_changes(self._machine.state, change.changes)
        if rejection is not None and rejection.retryable:
            raise ChangePending(rejection.message, try_=rejection.try_)
        if rejection is not None:
            raise from_code(rejection.code, rejection.message, rejection.try_)
        try:
            position = self._raw.propose_conf_change(
                to_core(change.changes), encode_conf_change(change.changes, self._machine.state.format)
            )
        except InvalidConfChange as error:
            raise InvalidChange(error.message) from None
        except ValueError as error:
            raise InvalidChange(f"the change cannot be written to the log: {error}") from None
        except (raft.NotLeader, raft.ProposalDropped) as error:
            raise self._translate_error(error) from None
        # If another change is pending, the core has appended an empty entry of type NORMAL instead. Then ``applied``
        # gives the caller an error.
        self._appended_changes[position.index] = (position.term, change)
        change.appended = True

    def _append_alone(self, proposal: Proposal) -> None:
        try:
            data = self._encode([proposal])
        except ValueError as error:
            fail([proposal], InvalidRequest(f"the command cannot be written to the log: {error}"))
        else:
            self._append([proposal], data)

    def _encode(self, batch: Sequence[Proposal]) -> bytes:
        commands = tuple(command for proposal in batch for command in proposal.commands)
        self._stamped_ms = self._cluster_clock.now_ms()
        date_ms = max(0, self._cluster_clock.date_ms())
        formats = [command.format for command in commands if isinstance(command, UseFormat)]
        number = max([self._machine.state.format, *formats])
        header = Header(self._stamped_ms, self._random_u64(), number, date_ms=date_ms)
        return encode_batch(Batch(header, commands))

    def _append(self, batch: Sequence[Proposal], data: bytes) -> None:
        try:
            position = self._raw.propose(data)
        except raft.EntryTooLarge as error:
            if len(batch) > 1:
                # The estimated sizes were too low. Append each proposal separately, so that only the one that is too
                # large fails.
                for proposal in batch:
                    self._append_alone(proposal)
            else:
                fail(batch, PayloadTooLarge(error.message))
        except (raft.NotLeader, raft.ProposalDropped) as error:
            fail(batch, self._translate_error(error))
        else:
            self._proposals.appended(position.index, position.term, batch)

    def _translate_error(self, error: raft.NotLeader | raft.ProposalDropped) -> RaftdError:
        """Return the error for the caller when nothing was appended."""
        match error:
            case raft.NotLeader():
                return self._not_leader()
            case raft.UncommittedLimit():
                return TooManyUncommitted(error.message, try_="try again in a moment")
            case raft.TransferUnderWay():
                return NoLeader("the leadership is being transferred", try_="try again in a moment")
        raise error


def _change_pending_error() -> RaftdError:
    return ChangePending(
        "another change of the membership is in progress", try_="wait until it is complete, then try again"
    )


Waiter = asyncio.Future[None]
"""A read waits for this future until the applied state is up to date."""


class ReadTracker:
    """Linearizable reads that wait to be confirmed and applied (thesis §6.4).

    All reads that were queued while the loop was busy are confirmed together, in one *round*: the leader asks a quorum
    whether it still leads. Each round has its own number, the *context*. The answers of the quorum contain this number.
    """

    def __init__(self) -> None:
        self._contexts = itertools.count(1)
        self._queued: list[Waiter] = []
        self.urgent = False
        """Whether one of the queued reads must not wait for the next heartbeat."""
        self._in_flight: dict[ReadContext, list[Waiter]] = {}
        self._confirmed: list[tuple[int, int, list[Waiter]]] = []
        self._order = itertools.count()

    @property
    def queued(self) -> bool:
        """Whether there are reads that the leader has not begun to confirm."""
        return bool(self._queued)

    def add(self, waiter: Waiter, *, urgent: bool = True) -> None:
        """Queue a read."""
        self._queued.append(waiter)
        self.urgent = self.urgent or urgent

    def start_round(self) -> int:
        """Start to confirm all queued reads together, in one round; return the number of the round."""
        context = next(self._contexts)
        self._in_flight[context] = self._queued
        self._queued = []
        self.urgent = False
        return context

    def confirmed(self, states: Iterable[ReadState]) -> None:
        """Called when a quorum has confirmed these reads. They now wait until their index is applied."""
        for state in states:
            waiters = self._in_flight.pop(state.context, None)
            if waiters is not None:
                self._push(state.index, waiters)

    def add_confirmed(self, index: int, waiter: Waiter) -> None:
        """Add a read that the leader has confirmed. It waits until its index is applied."""
        self._push(index, [waiter])

    def applied(self, index: int) -> None:
        """Finish the confirmed reads whose index is applied now."""
        while self._confirmed and self._confirmed[0][0] <= index:
            _, _, waiters = heapq.heappop(self._confirmed)
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    def dropped(self, contexts: Iterable[ReadContext], error: RaftdError) -> None:
        """Fail the reads of these rounds, because no quorum will confirm them.

        Args:
            contexts: the numbers of the rounds, as returned by ``start_round``.
            error: the error for the callers.
        """
        for context in contexts:
            _fail(self._in_flight.pop(context, []), error)

    def fail_all(self, error: RaftdError) -> None:
        """Fail all reads."""
        self.fail_queued(error)
        self.dropped(tuple(self._in_flight), error)
        while self._confirmed:
            _fail(self._confirmed.pop()[2], error)

    def _push(self, index: int, waiters: list[Waiter]) -> None:
        heapq.heappush(self._confirmed, (index, next(self._order), waiters))

    def fail_queued(self, error: RaftdError) -> None:
        """Fail the reads that the leader has not begun to confirm."""
        queued, self._queued = self._queued, []
        _fail(queued, error)


def _fail(waiters: list[Waiter], error: RaftdError) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_exception(error)
