"""Changes the members of the cluster for operators."""

from __future__ import annotations

import asyncio
import logging

from raftd.errors import DeadlinePassed, InvalidChange, NodeNotFound, RaftdError, TransferFailed
from raftd.leader.decommission import Decommissioner, DecommissionProgress
from raftd.node.member_context import MemberContext
from raftd.node.member_directory import MemberView
from raftd.raft.types import NO_NODE, NodeId, Role
from raftd.scheduler.state.commands import MembershipChange, MembershipChangeKind
from raftd.transport.channels import RemoteNode

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.2
"""How often a leader checks its learners.

A learner is promoted when it has all entries that were committed at the previous check. A slower learner would delay
commits as a voter (thesis §4.2.1).
"""

CHANGE_TIMEOUT_S = 10.0
RESPONSE_MARGIN_S = 2.0
LEADER_CHECK_S = 0.05

DECOMMISSION_RETRY_S = 2.0
"""The pause after the data of a member that is being replaced could not be copied."""


class MembershipManager:
    """Adds, promotes and removes members, and transfers the leadership.

    Args:
        departures: copies the blobs of a member to other nodes before it is removed.
    """

    def __init__(self, member: MemberContext, decommissioner: Decommissioner) -> None:
        self._node, self._members, self._client = member.node, member.members, member.client
        self._decommissioner = decommissioner
        self._target_indexes: dict[NodeId, int] = {}

    async def add(
        self,
        name: str,
        store_id: int,
        address: str,
        *,
        learner: bool,
        replaces: str,
        timeout: float,
        by: str = "",
    ) -> int:
        """Add a store as a learner. Without ``learner``, it becomes a voter as soon as it has the whole log.

        Args:
            learner: whether the node stays a learner.
            replaces: the name of the voter to remove when the new node becomes a voter; empty for none. The only voter
                of a cluster stays, and the caller must ``remove`` it.
            timeout: seconds.
            by: who has sent the request (``commands.Cancel``).

        Returns:
            The index of the entry that added it.

        Raises:
            RaftdError: as ``Node.change_membership``.
            NodeNotFound: there is no member to replace.
            WrongIdentity, PeerUnreachable: that store is not at that address, or belongs to another cluster.
        """
        deadline = asyncio.get_running_loop().time() + timeout
        existing = self._members.by_store_id(store_id)
        if existing is not None and (existing.name, existing.address) == (name, address):
            # The store was added already: this call repeats an earlier one whose answer was lost.
            return await self._node.read_barrier(timeout=timeout)
        replaced = self._require_member(replaces).store_id if replaces else 0
        await self._client.check_identity(RemoteNode(name, store_id, address), timeout)
        change = MembershipChange(
            MembershipChangeKind.ADD_LEARNER, store_id, name, address, not learner, replaced, by
        )
        return await self._node.change_membership(
            (change,), timeout=deadline - asyncio.get_running_loop().time()
        )

    async def promote(self, name: str, *, force: bool = False, timeout: float, by: str = "") -> int:
        """Make a learner a voter as soon as it has the whole log. Return the index of the entry with this change.

        Args:
            force: as for ``remove``, for the member that it replaces.

        Raises:
            RaftdError: as ``Node.change_membership``.
            NodeNotFound: there is no such member.
            InvalidChange: it is a voter already, or the data of the member that it replaces cannot be copied.
            DeadlinePassed: it did not catch up in time, or this data was not copied in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while True:
            member = self._require_member(name)
            if member.voter:
                raise InvalidChange(f"{name} is a voter already")
            if self._has_caught_up(member.store_id):
                if not force:
                    await self._decommission(member.replaces, name, deadline)
                return await self._node.change_membership(
                    self._promotion_changes(member, by), timeout=deadline - loop.time()
                )
            if loop.time() + CHECK_INTERVAL_S > deadline:
                raise DeadlinePassed(
                    f"{name} has not caught up with the log",
                    try_=f"see raftctl raft status, and check that {name} is running",
                )
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def remove(self, name: str, *, force: bool = False, timeout: float, by: str = "") -> int:
        """Remove a member. Return the index of the entry that removed it. Its store can never join again.

        Args:
            force: remove it even if its blobs have too few verified copies elsewhere.
            timeout: seconds.
            by: who has sent the request (``commands.Cancel``).

        Raises:
            RaftdError: as ``Node.change_membership``.
            NodeNotFound: there is no such member.
            InvalidChange, DeadlinePassed: the data of this member could not be copied to enough other nodes in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        member = self._require_member(name)
        if not force:
            await self._decommission(member.store_id, "", deadline)
        kind = MembershipChangeKind.REMOVE
        change = MembershipChange(kind, member.store_id, member.name, member.address, by=by)
        return await self._node.change_membership((change,), timeout=deadline - loop.time())

    async def transfer(self, target: str, *, timeout: float) -> tuple[str, int]:
        """Transfer the leadership to a voter, or (``target`` is empty) to the one with the longest log.

        Returns:
            The name of the new leader and its term.

        Raises:
            NotLeader: this node does not lead.
            NodeNotFound, InvalidChange: there is no such voter.
            TransferFailed: the target did not take over within an election timeout, and this node still leads.
            DeadlinePassed: after ``timeout`` seconds, this node knows of no new leader. There may be one soon.
        """
        to = NO_NODE
        if target:
            member = self._require_member(target)
            if not member.voter:
                raise InvalidChange(
                    f"{target} is a learner: it cannot lead", try_=f"raftctl node promote {target}"
                )
            to = member.store_id
        local_id = self._node.status().id
        self._node.transfer_leadership(to)
        if to == local_id:
            return target, self._node.status().term
        try:
            async with asyncio.timeout(timeout):
                await self._wait_for_transfer()
        except TimeoutError:
            raise DeadlinePassed("no leader is known yet", try_="see raftctl raft status") from None
        return self._members.name_of(self._node.leader), self._node.status().term

    async def step_down(self, timeout: float) -> None:
        """Transfer the leadership before this node stops, if it leads and another node can take over."""
        if not self._node.is_leader:
            return
        try:
            leader, term = await self.transfer("", timeout=timeout)
            log.info("transferred leadership to %s in term %d", leader, term)
        except RaftdError as error:
            log.info("failed to transfer leadership before shutdown: %s", error.message)

    async def run(self) -> None:
        """Promote learners while this node leads, until cancelled."""
        while True:
            has_learners = any(member.promote and not member.voter for member in self._members.all())
            if not self._node.is_leader or not has_learners:
                self._target_indexes.clear()
                await self._node.leader_changed()  # this also returns when the members have changed
                continue
            await self._promote_ready()
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _wait_for_transfer(self) -> None:
        local_id = self._node.status().id
        while (leader := self._node.leader) in (NO_NODE, local_id):
            status = self._node.status()
            if leader == local_id and status.role is Role.LEADER and status.transfer_target == NO_NODE:
                raise TransferFailed(
                    "the target did not take over the leadership within an election timeout",
                    try_="see raftctl raft status: the target may lack entries or be cut off",
                )
            try:
                async with asyncio.timeout(LEADER_CHECK_S):
                    await self._node.leader_changed()
            except TimeoutError:
                continue  # The core may have given up the transfer without a change of the leader. Check its status.

    async def _promote_ready(self) -> None:
        for member in self._members.all():
            if not member.promote or member.voter or not self._has_caught_up(member.store_id):
                continue
            try:
                await self._decommission(member.replaces, member.name, None)
            except RaftdError as error:
                log.warning("cannot promote %s yet: %s; try: %s", member.name, error.message, error.try_)
                await asyncio.sleep(DECOMMISSION_RETRY_S)
                continue
            try:
                index = await self._node.change_membership(
                    self._promotion_changes(member, member.by), timeout=CHANGE_TIMEOUT_S
                )
            except RaftdError as error:
                log.info("cannot promote %s yet: %s", member.name, error.message)
            else:
                log.info("promoted %s to voter at index %d", member.name, index)
            return

    async def check_decommission(
        self, name: str, successor: str, wait_s: float | None
    ) -> DecommissionProgress:
        """See ``Decommissioner.check``."""
        # The only voter cannot be removed, and stays if it is replaced (``_promotion_changes``).
        if [peer.name for peer in self._members.all() if peer.voter] == [name]:
            return DecommissionProgress(True, 0)
        return await self._decommissioner.check(name, successor, wait_s)

    async def _decommission(self, store_id: NodeId, successor: str, deadline: float | None) -> None:
        """Wait until a member may leave, if there is one. Raises as ``Decommissioner.check``, and ``DeadlinePassed``."""
        if not (name := self._members.name_of(store_id)):
            return
        wait_s = None
        if deadline is not None:  # keep some of the time for the change itself and for the answer
            remaining_s = deadline - asyncio.get_running_loop().time()
            wait_s = remaining_s - min(RESPONSE_MARGIN_S, remaining_s / 2)
        if not (await self.check_decommission(name, successor, wait_s)).is_done:
            raise DeadlinePassed(
                f"the blobs or the output of {name} are still being verified and copied",
                try_="repeat the command with a longer --timeout; the finished copies are kept",
            )

    def _promotion_changes(self, member: MemberView, by: str) -> tuple[MembershipChange, ...]:
        kind = MembershipChangeKind.ADD_VOTER
        promotion = MembershipChange(kind, member.store_id, member.name, member.address, by=by)
        replaced = self._members.by_store_id(member.replaces) if member.replaces else None
        # Only voters get new blobs. So the only voter must stay until there is a second one, which has its blobs.
        if replaced is None or [peer for peer in self._members.all() if peer.voter] == [replaced]:
            return (promotion,)
        # Promote one node and remove the other in one step, so that the number of voters stays the same.
        return promotion, MembershipChange(
            MembershipChangeKind.REMOVE, replaced.store_id, replaced.name, replaced.address
        )

    def _has_caught_up(self, store_id: NodeId) -> bool:
        """Return whether a learner now has all entries that were committed at the previous call for this learner.

        The first call returns False.
        """
        status = self._node.status()
        row = next((row for row in status.progress if row.node == store_id), None)
        target = self._target_indexes.get(store_id)
        self._target_indexes[store_id] = status.commit
        return (
            row is not None
            and row.recent_active
            and row.state == "replicate"
            and target is not None
            and row.match_index >= target
        )

    def _require_member(self, name: str) -> MemberView:
        member = self._members.by_name(name)
        if member is None:
            names = ", ".join(member.name for member in self._members.all())
            raise NodeNotFound(f"there is no member {name}", try_=f"the members are {names}")
        return member
