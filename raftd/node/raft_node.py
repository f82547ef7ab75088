"""The calls of a node for the services, the executor and operators: propose, read, change members, transfer leadership.

Each call queues something for the loop (``loop``) and waits for the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from raftd.errors import DeadlinePassed, DiskFull, InvalidChange, OutcomeUnknown, ShuttingDown
from raftd.node.loop import RaftLoop
from raftd.node.proposals import Proposal, ProposedChange, Waiter
from raftd.node.protocols import MemberClient
from raftd.raft import types as raft
from raftd.raft.ready import Status
from raftd.scheduler.state.commands import Command, MembershipChange, Retry, Submit, SubmitGraph
from raftd.scheduler.state.replies import Reply

LAST_ENTRIES_BYTES = 4 * 1024 * 1024
"""The limit of ``RaftNode.last_entries``, so that a request for the log cannot block a node."""


class RaftNode:
    """The public interface of a node: propose commands, and read the state. ``RaftLoop`` does the work."""

    def __init__(self, loop: RaftLoop, member_client: MemberClient) -> None:
        self.loop = loop
        self._member_client = member_client
        self._raw = loop.raw
        self._leadership = loop.leadership
        self._event_loop = asyncio.get_running_loop()
        self._watchers = 0

    @property
    def leader(self) -> raft.NodeId:
        """The store id of the leader; 0 if it is not known."""
        return self._leadership.leader

    @property
    def leader_known(self) -> bool:
        """Whether a leader is known."""
        return self._leadership.leader != raft.NO_NODE

    @property
    def is_leader(self) -> bool:
        """Whether this node leads and may answer calls, because it has applied the first entry of its own term."""
        return self._leadership.is_serving

    def status(self) -> Status:
        """Return the state of the Raft core."""
        return self._raw.status()

    @property
    def lag_ms(self) -> float:
        """The maximum delay of this loop in the current and the previous ten-second window."""
        return self.loop.ticker.lag.max_ms

    def members_changed(self) -> None:
        """Wake the callers that wait for the leader: its name or address may have been unknown until now."""
        self._leadership.announce()

    async def leader_changed(self) -> None:
        """Wait until the leader changes, or until this node starts or stops serving as the leader."""
        await self._leadership.changed()

    async def propose(
        self, commands: Sequence[Command], *, timeout: float, size_bytes: int = 512, can_wait: bool = False
    ) -> tuple[Reply, ...]:
        """Commit and apply commands; return one reply per command.

        Args:
            commands: applied in order, in one entry.
            timeout: seconds.
            size_bytes: their approximate encoded size.
            can_wait: whether to wait a few milliseconds for other commands that can share the entry.

        Raises:
            NotLeader: this node does not lead (yet); nothing was appended.
            DiskFull: this node's disk has no room for new tasks; nothing was appended.
            TooManyUncommitted: too much data waits for a quorum; nothing was appended.
            OutcomeUnknown: the entry was appended, and then the leadership was lost or the time ran out.
            DeadlinePassed: the time ran out before the entry was appended.
        """
        self._require_leader()
        if self.loop.disk_full and any(
            isinstance(command, Submit | SubmitGraph | Retry) for command in commands
        ):
            raise DiskFull(
                "the disk of the leader is full",
                try_="free some space on the disk of the leader; the cluster then accepts submissions again",
            )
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
                raise DeadlinePassed("the deadline passed before the command was proposed") from None
            raise OutcomeUnknown(
                "not committed in time: a majority of the voters did not confirm it"
            ) from None

    async def change_membership(self, changes: Sequence[MembershipChange], *, timeout: float) -> int:
        """Commit and apply a change of the membership; return the index of its entry.

        Raises:
            NotLeader, OutcomeUnknown, DeadlinePassed: as for ``propose``.
            InvalidChange, NameTaken, StoreRemoved, NodeNotFound: the change does not fit the current members; nothing
                was changed.
            ChangePending: another change is in progress; nothing was changed.
        """
        self._require_leader()
        change = ProposedChange(
            tuple(changes), self._event_loop.time() + timeout, self._event_loop.create_future()
        )
        self.loop.proposer.add_change(change)
        self.loop.wake()
        try:
            async with asyncio.timeout(timeout):
                return await change.done
        except TimeoutError:
            if not change.appended:
                raise DeadlinePassed("the deadline passed before the change was proposed") from None
            raise OutcomeUnknown("not committed in time: look at the members before trying again") from None

    def transfer_leadership(self, to: raft.NodeId) -> None:
        """Begin to transfer the leadership to a voter, or to the one with the longest log if ``to`` is 0.

        Use ``leader_changed`` to wait for the result.

        Raises:
            NotLeader: this node does not lead.
            InvalidChange: ``to`` is not a voter, or no other voter is active.
        """
        self._require_leader()
        to = to or self.loop.disk_failover.successor()
        if not to:
            raise InvalidChange("there is no other voter that could lead", try_="start or add a node")
        try:
            self._raw.transfer_leadership(to)
        except raft.InvalidTransfer as error:
            raise InvalidChange(error.message) from None
        self.loop.wake()

    async def read_barrier(self, *, timeout: float) -> int:
        """Wait until the applied state contains everything committed before this call; return the last applied index.

        A leader asks a quorum to confirm that it leads. Another node asks the leader for an index and waits until it
        has applied that entry (thesis §6.4).

        Raises:
            NoLeader: this node knows no leader.
            NotLeader: the leadership was lost before a quorum confirmed it.
            DeadlinePassed: no quorum confirmed it in time.
        """
        try:
            async with asyncio.timeout(timeout):
                if self._leadership.is_serving or self.loop.stopping:
                    return await self._read_as_leader()
                await self._wait_applied(await self._member_client.read_index(self._known_leader(), timeout))
                return self.loop.applier.last_applied
        except TimeoutError:
            raise DeadlinePassed("a majority of the voters did not confirm the read in time") from None

    async def catch_up(self, *, timeout: float) -> None:
        """Wait until this leader has applied its whole current log, and a quorum has confirmed that it still leads.

        Then the applied state also contains the commands of calls that have ended without an answer.

        Raises:
            NotLeader: this node does not lead (any more).
            DeadlinePassed: no quorum confirmed it in time.
        """
        try:
            async with asyncio.timeout(timeout):
                await self._wait_applied(self._raw.state.log.last_index)
                await self._read_as_leader()
        except TimeoutError:
            raise DeadlinePassed("a majority of the voters did not answer in time") from None

    async def read_index(
        self, *, timeout: float, reader: raft.NodeId = raft.NO_NODE, urgent: bool = True
    ) -> int:
        """Return an index for another node. The state of that node is up to date as soon as it has applied this index.

        Only a leader answers. Raises the errors of ``read_barrier``.

        Args:
            timeout: seconds.
            reader: store id of the other node. As soon as the index is committed, this leader sends the commit index to
                that node. Otherwise it would do so only with the next heartbeat.
            urgent: whether to ask a majority for confirmation at once, and not with the next heartbeat.
        """
        try:
            async with asyncio.timeout(timeout):
                index = await self._read_as_leader(urgent=urgent)
        except TimeoutError:
            raise DeadlinePassed("a majority of the voters did not confirm the read in time") from None
        if reader != raft.NO_NODE:
            self._raw.want_commit(reader, index)
            self.loop.wake()
        return index

    def last_entries(self, count: int) -> tuple[raft.Entry, ...]:
        """Return the last entries of the log, also those that are not committed or not on disk yet.

        There may be fewer: all of them together have at most ``LAST_ENTRIES_BYTES``, except if the last one is larger.
        """
        log = self._raw.state.log
        entries: list[raft.Entry] = []
        size = 0
        for index in range(log.last_index, max(log.first_index, log.last_index - count + 1) - 1, -1):
            (entry,), entry_size = log.slice(index, index + 1, 0)
            size += entry_size
            if entries and size > LAST_ENTRIES_BYTES:
                break
            entries.append(entry)
        return tuple(reversed(entries))

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Ask the leader to send new entries without delay, because a client waits for changes on this node."""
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
