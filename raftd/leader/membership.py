"""Operator-initiated membership changes and leadership transfer."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from raftd.errors import DeadlineExceeded, InvalidChange, NodeNotFound, RaftdError, TransferFailed
from raftd.leader.decommission import Decommissioner, DecommissionProgress
from raftd.node.member_context import MemberContext
from raftd.node.member_directory import MemberView
from raftd.raft.types import NO_NODE, NodeId, Role
from raftd.scheduler.state.commands import MembershipChange, MembershipChangeKind
from raftd.transport.channels import RemoteNode

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.2
"""How often the leader checks learner progress.

A learner is promoted once it has every entry that was committed at the previous check. A slower one would delay commits
as a voter (thesis §4.2.1).
"""

CHANGE_TIMEOUT_S = 10.0
RESPONSE_MARGIN_S = 2.0
LEADER_CHECK_S = 0.05

DECOMMISSION_RETRY_S = 2.0
"""The retry delay after failing to decommission a member that is being replaced."""


class MembershipManager:
    """Adds, promotes and removes members, and transfers leadership.

    Args:
        decommissioner: replicates a member's blobs elsewhere before it is removed.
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
        """Add a store as a learner, and return the change's log index.

        Args:
            learner: keep it a learner instead of promoting it once it has caught up.
            replaces: the voter to remove on promotion, or empty. A cluster's sole voter is kept, and the caller must
                ``remove`` it.
            timeout: in seconds.
            by: the requester (see ``commands.Cancel``).

        Raises:
            RaftdError: see ``RaftNode.change_membership``.
            NodeNotFound: the member to replace does not exist.
            WrongIdentity, PeerUnreachable: the store is not at that address, or belongs to another cluster.
        """
        deadline = asyncio.get_running_loop().time() + timeout
        existing = self._members.by_store_id(store_id)
        if existing is not None and (existing.name, existing.address) == (name, address):
            # Already added: this is a retry after a lost response.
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
        """Promote a learner once it has caught up, and return the change's log index.

        Args:
            force: skip decommissioning the member that it replaces; see ``remove``.

        Raises:
            RaftdError: see ``RaftNode.change_membership``.
            NodeNotFound: there is no such member.
            InvalidChange: it is already a voter, or the replaced member cannot be decommissioned.
            DeadlineExceeded: catching up or decommissioning timed out.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while True:
            member = self._require_member(name)
            if member.voter:
                raise InvalidChange(f"{name} is already a voter")
            if self._has_caught_up(member.store_id):
                if not force:
                    await self._decommission(member.replaces, name, deadline)
                return await self._node.change_membership(
                    self._promotion_changes(member, by), timeout=deadline - loop.time()
                )
            if loop.time() + CHECK_INTERVAL_S > deadline:
                raise DeadlineExceeded(
                    f"{name} has not caught up with the log",
                    hint=f"check that {name} is running: raftctl raft status",
                )
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def remove(self, name: str, *, force: bool = False, timeout: float, by: str = "") -> int:
        """Remove a member, and return the change's log index. Its store can never rejoin.

        Args:
            force: remove it even if its blobs have too few verified replicas elsewhere.
            timeout: in seconds.
            by: the requester (see ``commands.Cancel``).

        Raises:
            RaftdError: see ``RaftNode.change_membership``.
            NodeNotFound: there is no such member.
            InvalidChange, DeadlineExceeded: decommissioning failed or timed out.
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
        """Transfer leadership to a voter, or to the most up-to-date one if ``target`` is empty.

        Returns:
            The new leader's name and term.

        Raises:
            NotLeader: this node is not the leader.
            NodeNotFound, InvalidChange: there is no such voter.
            TransferFailed: the target did not take over within an election timeout; this node remains the leader.
            DeadlineExceeded: no new leader is known after ``timeout`` seconds, though one may still be elected.
        """
        target_id = NO_NODE
        if target:
            member = self._require_member(target)
            if not member.voter:
                raise InvalidChange(
                    f"learner {target} cannot be the leader", hint=f"raftctl node promote {target}"
                )
            target_id = member.store_id
        local_id = self._node.status().id
        self._node.transfer_leadership(target_id)
        if target_id == local_id:
            return target, self._node.status().term
        try:
            async with asyncio.timeout(timeout):
                await self._wait_for_transfer()
        except TimeoutError:
            raise DeadlineExceeded("no leader is known yet", hint="raftctl raft status") from None
        return self._members.name_of(self._node.leader), self._node.status().term

    async def step_down(self, timeout: float) -> None:
        """Make a best-effort leadership transfer before shutdown."""
        if not self._node.is_leader:
            return
        try:
            leader, term = await self.transfer("", timeout=timeout)
            log.info("transferred leadership to %s in term %d", leader, term)
        except RaftdError as error:
            log.info("failed to transfer leadership before shutdown: %s", error.message)

    async def run(self) -> None:
        """Promote caught-up learners whenever this node is the leader, until cancelled."""
        while True:
            has_learners = any(member.promote and not member.voter for member in self._members.all())
            if not self._node.is_leader or not has_learners:
                self._target_indexes.clear()
                await self._node.leader_changed()  # also wakes on membership changes
                continue
            await self._promote_ready()
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _wait_for_transfer(self) -> None:
        local_id = self._node.status().id
        while (leader := self._node.leader) in (NO_NODE, local_id):
            status = self._node.status()
            if leader == local_id and status.role is Role.LEADER and status.transfer_target == NO_NODE:
                raise TransferFailed(
                    "leadership transfer did not complete within an election timeout",
                    hint="check whether the target is lagging or partitioned: raftctl raft status",
                )
            with suppress(TimeoutError):  # poll, since an aborted transfer causes no leader change
                async with asyncio.timeout(LEADER_CHECK_S):
                    await self._node.leader_changed()

    async def _promote_ready(self) -> None:
        # A learner that never catches up keeps ``run`` from clearing the table.
        self._target_indexes = {
            store_id: index
            for store_id, index in self._target_indexes.items()
            if self._members.name_of(store_id)
        }
        for member in self._members.all():
            if not member.promote or member.voter or not self._has_caught_up(member.store_id):
                continue
            try:
                await self._decommission(member.replaces, member.name, None)
            except RaftdError as error:
                log.warning("cannot promote %s yet: %s; try: %s", member.name, error.message, error.hint)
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
        # A sole voter cannot be removed, and is kept when replaced (see ``_promotion_changes``).
        if [peer.name for peer in self._members.all() if peer.voter] == [name]:
            return DecommissionProgress(True, 0)
        return await self._decommissioner.check(name, successor, wait_s)

    async def _decommission(self, store_id: NodeId, successor: str, deadline: float | None) -> None:
        """Wait until the member, if any, is safe to remove. Raises like ``Decommissioner.check``, or on timeout."""
        if not (name := self._members.name_of(store_id)):
            return
        wait_s = None
        if deadline is not None:  # leave time to commit the change and respond
            remaining_s = deadline - asyncio.get_running_loop().time()
            wait_s = remaining_s - min(RESPONSE_MARGIN_S, remaining_s / 2)
        if not (await self.check_decommission(name, successor, wait_s)).is_done:
            raise DeadlineExceeded(
                f"still replicating the blobs or task output of {name}",
                hint="retry with a longer timeout; progress is kept",
                parameter="timeout",
            )

    def _promotion_changes(self, member: MemberView, by: str) -> tuple[MembershipChange, ...]:
        kind = MembershipChangeKind.ADD_VOTER
        promotion = MembershipChange(kind, member.store_id, member.name, member.address, by=by)
        replaced = self._members.by_store_id(member.replaces) if member.replaces else None
        # Only voters store new blobs, so a sole voter must stay until a second voter has replicas.
        if replaced is None or [peer for peer in self._members.all() if peer.voter] == [replaced]:
            return (promotion,)
        # Promote and remove atomically, which keeps the voter count constant.
        return promotion, MembershipChange(
            MembershipChangeKind.REMOVE, replaced.store_id, replaced.name, replaced.address
        )

    def _has_caught_up(self, store_id: NodeId) -> bool:
        """Return whether a learner has reached the commit index seen by the previous call; False the first time."""
        status = self._node.status()
        peer = next((peer for peer in status.progress if peer.node == store_id), None)
        target = self._target_indexes.get(store_id)
        self._target_indexes[store_id] = status.commit
        return (
            peer is not None
            and peer.recent_active
            and peer.state == "replicate"
            and target is not None
            and peer.match_index >= target
        )

    def _require_member(self, name: str) -> MemberView:
        member = self._members.by_name(name)
        if member is None:
            names = ", ".join(member.name for member in self._members.all())
            raise NodeNotFound(f"member {name} not found", hint=f"one of {names}")
        return member
