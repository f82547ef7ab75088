"""The async Raft API: proposals, linearizable reads, membership changes and leadership transfer."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from raftd.errors import DeadlineExceeded, DiskFull, InvalidChange, OutcomeUnknown, ShuttingDown
from raftd.node.loop import RaftLoop
from raftd.node.proposals import Proposal, ProposedChange, Waiter
from raftd.node.protocols import MemberClient
from raftd.raft import types as raft
from raftd.raft.ready import Status
from raftd.scheduler.rules.submit_batching import merge_replies, split_submits
from raftd.scheduler.state.commands import Command, MembershipChange, Retry, Submit, SubmitGraph
from raftd.scheduler.state.replies import Reply
from raftd.scheduler.validation.commands import validate_command

MAX_TAIL_BYTES = 4 * 1024 * 1024
"""Caps ``RaftNode.last_entries``, so that inspecting the log cannot stall the node."""


class RaftNode:
    """Queues requests for the Raft loop and awaits their results.

    Args:
        member_client: fetches read indexes from the leader.
    """

    def __init__(self, loop: RaftLoop, member_client: MemberClient) -> None:
        self.loop = loop
        self._member_client = member_client
        self._raw = loop.raw
        self._leadership = loop.leadership
        self._event_loop = asyncio.get_running_loop()
        self._watchers = 0

    @property
    def leader(self) -> raft.NodeId:
        """The leader's store id, or 0 if unknown."""
        return self._leadership.leader

    @property
    def leader_known(self) -> bool:
        """Whether a leader is known."""
        return self._leadership.leader != raft.NO_NODE

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader and can serve requests, having applied an entry from its own term."""
        return self._leadership.is_serving

    def status(self) -> Status:
        """Return the Raft core's status."""
        return self._raw.status()

    @property
    def lag_ms(self) -> float:
        """The maximum event loop lag in the current and previous ten-second windows."""
        return self.loop.ticker.lag.max_ms

    def members_changed(self) -> None:
        """Wake ``leader_changed`` waiters, since the leader's name or address may have just become known."""
        self._leadership.notify_waiters()

    async def leader_changed(self) -> None:
        """Wait until the leader changes, or until this node starts or stops serving as the leader."""
        await self._leadership.changed()

    async def propose(
        self, commands: Sequence[Command], *, timeout: float, size_bytes: int = 512, can_wait: bool = False
    ) -> tuple[Reply, ...]:
        """Validate, commit and apply commands, and return one reply per command.

        All outside input reaches the log through here. An invalid command or merged submission is rejected without
        being appended, and does not affect the others.

        Args:
            commands: applied in order, in a single entry.
            timeout: in seconds.
            size_bytes: the commands' estimated encoded size.
            can_wait: whether to linger a few milliseconds to batch with other commands.

        Raises:
            NotLeader, NoLeader, ShuttingDown: this node is not serving as the leader; nothing was appended.
            DiskFull: there is no disk space for new tasks; nothing was appended.
            TooManyUncommitted: the uncommitted backlog is too large; nothing was appended.
            OutcomeUnknown: leadership was lost or the timeout expired after the entry was appended.
            DeadlineExceeded: the timeout expired before the entry was appended.
        """
        self._require_leader()
        if not any(map(validate_command, commands)):
            return await self._commit(commands, timeout, size_bytes, can_wait)
        parts = split_submits(commands)
        rejections = list(map(validate_command, parts))
        valid = [part for part, rejection in zip(parts, rejections, strict=True) if rejection is None]
        replies = iter(await self._commit(valid, timeout, size_bytes, can_wait) if valid else ())
        return merge_replies(commands, [rejection or next(replies) for rejection in rejections])

    async def _commit(
        self, commands: Sequence[Command], timeout: float, size_bytes: int, can_wait: bool
    ) -> tuple[Reply, ...]:
        if self.loop.disk_full and any(isinstance(item, Submit | SubmitGraph | Retry) for item in commands):
            raise DiskFull("the leader's disk is full", hint="free disk space on the leader")
        done: asyncio.Future[tuple[Reply, ...]] = self._event_loop.create_future()
        proposal = Proposal(tuple(commands), size_bytes, self._event_loop.time() + timeout, done)
        if can_wait:
            proposal.linger(self.loop.wake)
        self.loop.proposer.add(proposal)
        self.loop.wake()
        try:
            async with asyncio.timeout(timeout):
                return await done
        except TimeoutError:
            if not proposal.appended:
                raise DeadlineExceeded("timed out before the command was proposed") from None
            raise OutcomeUnknown("not committed in time: no response from a quorum") from None

    async def change_membership(self, changes: Sequence[MembershipChange], *, timeout: float) -> int:
        """Commit and apply a membership change, and return its log index.

        Raises:
            NotLeader, OutcomeUnknown, DeadlineExceeded: see ``propose``.
            InvalidChange, NameTaken, StoreRemoved, NodeNotFound: the change conflicts with the current membership and
                had no effect.
            ChangePending: another change is in progress; this one had no effect.
        """
        self._require_leader()
        deadline = self._event_loop.time() + timeout
        change = ProposedChange(tuple(changes), deadline, self._event_loop.create_future())
        self.loop.proposer.add_change(change)
        self.loop.wake()
        try:
            async with asyncio.timeout(timeout):
                return await change.done
        except TimeoutError:
            if not change.appended:
                raise DeadlineExceeded("timed out before the change was proposed") from None
            raise OutcomeUnknown("not committed in time: check the membership before retrying") from None

    def transfer_leadership(self, to: raft.NodeId) -> None:
        """Start a leadership transfer to a voter, or to the most up-to-date one if ``to`` is 0.

        Use ``leader_changed`` to await the result.

        Raises:
            NotLeader: this node is not the leader.
            InvalidChange: ``to`` is not a voter, or no other voter is active.
        """
        self._require_leader()
        to = to or self.loop.disk_failover.successor()
        if not to:
            raise InvalidChange("no other voter can take over", hint="raftctl doctor, or add a node")
        try:
            self._raw.transfer_leadership(to)
        except raft.InvalidTransfer as error:
            raise InvalidChange(error.message) from None
        self.loop.wake()

    async def read_barrier(self, *, timeout: float) -> int:
        """Wait until everything committed before this call is applied, and return the applied index.

        A leader confirms its leadership with a quorum. A follower fetches a read index from the leader and waits until
        it has applied that far (thesis §6.4).

        Raises:
            NoLeader: no leader is known.
            NotLeader: leadership was lost before a quorum confirmed it.
            DeadlineExceeded: the timeout expired.
        """
        try:
            async with asyncio.timeout(timeout):
                if self._leadership.is_serving or self.loop.stopping:
                    return await self._read_as_leader()
                await self._wait_applied(await self._member_client.read_index(self._known_leader(), timeout))
                return self.loop.applier.last_applied
        except TimeoutError:
            raise DeadlineExceeded("timed out waiting for a quorum to confirm the read") from None

    async def catch_up(self, *, timeout: float) -> None:
        """Wait until this leader has applied its entire current log and confirmed its leadership.

        The applied state then also reflects proposals whose callers never received a reply.

        Raises:
            NotLeader: this node is not, or is no longer, the leader.
            DeadlineExceeded: the timeout expired.
        """
        try:
            async with asyncio.timeout(timeout):
                await self._wait_applied(self._raw.state.log.last_index)
                await self._read_as_leader()
        except TimeoutError:
            raise DeadlineExceeded("timed out waiting for a quorum") from None

    async def read_index(
        self, *, timeout: float, reader: raft.NodeId = raft.NO_NODE, urgent: bool = True
    ) -> int:
        """Return the index that a node must apply before it serves a linearizable read.

        Leader only. Raises like ``read_barrier``.

        Args:
            timeout: in seconds.
            reader: the reading node's store id. It is sent the commit index as soon as the read index is committed,
                instead of with the next heartbeat.
            urgent: whether to confirm leadership immediately instead of with the next heartbeat.
        """
        try:
            async with asyncio.timeout(timeout):
                index = await self._read_as_leader(urgent=urgent)
        except TimeoutError:
            raise DeadlineExceeded("timed out waiting for a quorum to confirm the read") from None
        if reader != raft.NO_NODE:
            self._raw.want_commit(reader, index)
            self.loop.wake()
        return index

    def last_entries(self, count: int) -> tuple[raft.Entry, ...]:
        """Return up to ``count`` entries from the log tail, including uncommitted and unpersisted ones.

        The result is capped at ``MAX_TAIL_BYTES``, but always includes the last entry.
        """
        log = self._raw.state.log
        entries: list[raft.Entry] = []
        size = 0
        for index in range(log.last_index, max(log.first_index, log.last_index - count + 1) - 1, -1):
            (entry,), entry_size = log.slice(index, index + 1, 0)
            size += entry_size
            if entries and size > MAX_TAIL_BYTES:
                break
            entries.append(entry)
        return tuple(reversed(entries))

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Have the leader replicate to this node without delay while a client is watching it."""
        self._change_watchers(+1)
        try:
            yield
        finally:
            self._change_watchers(-1)

    def _change_watchers(self, delta: int) -> None:
        self._watchers += delta
        self._raw.watch(self._watchers > 0)
        self.loop.wake()

    async def _read_as_leader(self, *, urgent: bool = True) -> int:
        self._require_leader()
        waiter: Waiter = self._event_loop.create_future()
        self.loop.reads.add(waiter, urgent=urgent)
        if urgent:
            self.loop.wake()
        await waiter
        return self.loop.applier.last_applied

    async def _wait_applied(self, index: int) -> None:
        waiter: Waiter = self._event_loop.create_future()
        self.loop.reads.add_confirmed(index, waiter)
        self.loop.reads.applied(self.loop.applier.last_applied)
        await waiter

    def _require_leader(self) -> None:
        if self.loop.stopping:
            raise ShuttingDown("this node is shutting down")
        if not self._leadership.is_serving:
            raise self._leadership.not_leader()

    def _known_leader(self) -> raft.NodeId:
        leader = self._leadership.leader
        if leader in (raft.NO_NODE, self._raw.state.id):
            raise self._leadership.not_leader()
        return leader
