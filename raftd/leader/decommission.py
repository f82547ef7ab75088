"""Decommissioning: verifies that a member's data is safe elsewhere, since removal is irreversible.

A recorded location may have a corrupt replica or a failed disk, so a replica counts only if its node is reachable and
has verified or received it during this check. Each of the member's blobs needs such replicas on:

- a majority of the future voters, before a reachable member is removed;
- one future voter, before an unreachable member is removed, which restores the cluster sooner;
- a majority of the voters, before a removed member's data directory is deleted.

During the check the member is marked *decommissioning* in the log, so that new blobs also reach a majority of the
future voters (``raftd.blobs.quorum_write``). Otherwise the check would never converge on a busy cluster.

A reachable member then hands off its task output (``raftd.output.handoff``). A failed handoff does not block removal.
Its result is committed, because the leader may change before the client queries it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from raftd.base.backoff import until_next_multiple_s
from raftd.errors import InvalidChange, NotLeader, RaftdError
from raftd.leader.blob_repair import CHECK_INTERVAL_S, RepairPass
from raftd.node.blob_directory import REQUEST_TIMEOUT_S, scan_blobs
from raftd.node.member_context import MemberContext
from raftd.node.member_directory import list_members
from raftd.scheduler.reads.blob_replication import quorum_size, remaining_voters
from raftd.scheduler.state.commands import CountUnderReplicatedOutput, SetDecommissioning
from raftd.scheduler.state.model import BlobRecord

log = logging.getLogger(__name__)

IDLE_TIMEOUT_S = 10.0
"""A check is cancelled after this long without a waiter. Until then, a retried request resumes it."""

SLOW_HANDOFF_S = 1.0
"""Blobs are rechecked after an output handoff slower than this, since a voter may have failed in the meantime."""

MAX_LISTED_BLOBS = 3
"""How many digests an error message lists."""


@dataclass(frozen=True, slots=True)
class DecommissionProgress:
    """Whether a check has finished, and how many blobs still need verified replicas elsewhere."""

    is_done: bool
    under_replicated_count: int


class Decommissioner:
    """Runs decommissioning checks on the leader."""

    def __init__(
        self,
        member: MemberContext,
        *,
        interval_s: float = CHECK_INTERVAL_S,
        idle_timeout_s: float = IDLE_TIMEOUT_S,
    ) -> None:
        self._member = member
        self._interval_s = interval_s
        self._idle_timeout_s = idle_timeout_s
        self._checks: dict[tuple[str, str], _Check] = {}

    async def check(self, name: str, successor: str, wait_s: float | None) -> DecommissionProgress:
        """Verify and replicate the blobs of a decommissioning or removed member.

        Args:
            successor: the learner that is promoted in the same change, or empty.
            wait_s: how long to wait, or None for no limit. The check continues in the background.

        Raises:
            InvalidChange: the node is still a member, and removing it is unsafe.
            RaftdError: this node is not the leader or has no quorum.
        """
        check = self._checks.get((name, successor))
        if check is None:
            check = self._checks[name, successor] = _Check(self._member, name, successor, self._interval_s)
        return await check.wait(wait_s)

    async def run(self) -> None:
        """Cancel abandoned checks and clear stale decommissioning marks, also earlier leaders', until cancelled."""
        node = self._member.node
        try:
            while True:
                await asyncio.sleep(until_next_multiple_s(self._interval_s))
                for key, check in list(self._checks.items()):
                    if not node.is_leader or check.is_abandoned(self._idle_timeout_s):
                        self._checks.pop(key).cancel()
                names = {name for name, _ in self._checks}
                members = self._member.state.members
                stale = [peer.name for peer in members if peer.decommissioning and peer.name not in names]
                if stale and node.is_leader:
                    with suppress(RaftdError):  # retried by the next round or the next leader
                        commands = [SetDecommissioning(name, False) for name in stale]
                        await node.propose(commands, timeout=REQUEST_TIMEOUT_S)
        finally:
            for check in self._checks.values():
                check.cancel()


class _Check:
    """One member's check. It runs in its own task because it can outlast any request."""

    def __init__(self, member: MemberContext, name: str, successor: str, retry_delay_s: float) -> None:
        self._member = member
        self._name = name
        self._successor = successor
        self._retry_delay_s = retry_delay_s
        self._unverified: dict[str, tuple[str, ...]] | None = None
        self._task: asyncio.Task[None] | None = None
        self._waiter_count = 0
        self._waited_at_s = 0.0
        self._voters: list[str] = []
        self._pending: list[BlobRecord] = []
        self._repair = RepairPass(member, (), 0, {})

    async def wait(self, wait_s: float | None) -> DecommissionProgress:
        if self._task is None or self._task.done():  # a previous result may be stale
            # Awaited below, by this request or the one that resumes the check.
            self._task = asyncio.create_task(self._run())
            # Retrieve the exception so that asyncio does not log it when there is no waiter.
            self._task.add_done_callback(lambda done: done.cancelled() or done.exception())
        task = self._task
        self._waiter_count += 1
        try:
            await asyncio.wait([task], timeout=wait_s)
        finally:
            self._waiter_count -= 1
            self._waited_at_s = asyncio.get_running_loop().time()
        if task.cancelled():
            raise NotLeader(f"{self._member.local.name} is no longer the leader")
        if task.done():
            task.result()
        return DecommissionProgress(task.done(), len(self._pending) - self._repair.tried_count)

    def is_abandoned(self, timeout_s: float) -> bool:
        return not self._waiter_count and asyncio.get_running_loop().time() - self._waited_at_s >= timeout_s

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        await self._replicate_blobs()
        for _ in range(2):  # the second round covers attempts that finished during the first
            started_s, is_repeated = loop.time(), self._name in self._member.state.under_replicated_output
            await self._hand_off_output()
            if loop.time() - started_s > SLOW_HANDOFF_S:
                await self._replicate_blobs()
            elif is_repeated:
                return

    async def _hand_off_output(self) -> None:
        member, name, unreachable = self._member, self._name, self._repair.unreachable
        members = list_members(member.state)
        leaving = next((peer for peer in members if peer.name == name and not peer.leaving), None)
        if leaving is None or name in unreachable:
            return
        old_count = member.state.under_replicated_output.get(name)
        voters = [peer for peer in self._voters if peer not in unreachable]
        try:
            count = await member.client.hand_off_output(
                leaving.remote, voters, quorum_size(self._voters), resume=old_count is not None
            )
        except RaftdError as error:
            log.warning("output handoff from %s failed: %s", name, error.message)
            return
        if count != old_count:
            command = CountUnderReplicatedOutput(name, count, old_count or 0)
            await member.node.propose([command], timeout=REQUEST_TIMEOUT_S)

    async def _replicate_blobs(self) -> None:
        tried: set[str] = set()
        failed: set[str] = set()
        was_unreachable: set[str] = set()
        while True:
            last_pass = self._repair
            await self._find_pending()
            if not self._pending and not await self._recover_unrecorded():
                return
            digests = {record.ref.digest for record in self._pending}
            if was_unreachable - self._repair.unreachable.keys():  # a member has just come back
                tried, failed = set(), set()
            was_unreachable = set(self._repair.unreachable)
            if exhausted := sorted(digests & failed):
                if self._is_member():
                    raise self._unsafe_removal_error(exhausted, last_pass)
                return
            # Try each blob twice, in case a node is still starting.
            failed, tried = digests & tried, digests
            if failed:
                await asyncio.sleep(self._retry_delay_s)
            await self._repair.run(self._pending)

    async def _find_pending(self) -> None:
        """Find the member's blobs that still need verified replicas, and set up a repair pass."""
        member, name = self._member, self._name
        while True:
            # This doubles as a write barrier for blob records that are still in flight.
            await member.node.propose(
                [SetDecommissioning(name, True)], timeout=REQUEST_TIMEOUT_S, can_wait=True
            )
            members, is_member = member.state.members, self._is_member()
            if self._unverified is None:
                batches = scan_blobs(member.state, lambda _: True)
                self._unverified = {
                    blob.ref.digest: blob.locations async for batch in batches for blob in batch
                }
            voters = [
                peer.name for peer in members if peer.name == self._successor and not peer.voter and is_member
            ]
            voters += [other for other in remaining_voters(member.state) if other != name]
            has_blobs = await anext(scan_blobs(member.state, self._is_affected), None) is not None
            unreachable = await member.blobs.repairer.unreachable_members() if has_blobs or is_member else {}
            target_count = 1 if name in unreachable else quorum_size(voters)
            repair = RepairPass(
                member, [peer for peer in voters if peer not in unreachable], target_count, self._unverified
            )
            repair.unreachable = unreachable
            batches = scan_blobs(member.state, self._is_affected)
            pending = [blob async for batch in batches for blob in batch if repair.needs_replicas(blob)]
            if member.state.members == members:
                self._repair, self._pending, self._voters = repair, pending, voters
                return

    async def _recover_unrecorded(self) -> bool:
        """Probe the member for blobs with no reachable location, and return whether it has any.

        A cached copy may be the last one. The probe makes the member its location, even if it is unreadable.

        Raises:
            InvalidChange: the member stopped responding.
        """
        state, name, unreachable = self._member.state, self._name, self._repair.unreachable
        if name in unreachable or not self._is_member():
            return False
        repair = RepairPass(self._member, [name], 1, {})
        repair.unreachable = dict(unreachable)
        batches = scan_blobs(state, lambda record: {name, *unreachable}.issuperset(record.locations))
        records = [record async for batch in batches for record in batch]
        await repair.run(records)
        digests = [record.ref.digest for record in records]
        if name in repair.unreachable:
            raise self._unsafe_removal_error(digests, repair)
        return any(name in record.locations for record in filter(None, map(state.blob, digests)))

    def _is_affected(self, record: BlobRecord) -> bool:
        return self._name in record.locations or (record.last_removed == self._name and not self._is_member())

    def _is_member(self) -> bool:
        return any(peer.name == self._name for peer in self._member.state.members)

    def _unsafe_removal_error(self, digests: Sequence[str], repair: RepairPass) -> InvalidChange:
        name = self._name
        examples = ", ".join(digest[:12] for digest in digests[:MAX_LISTED_BLOBS])
        if len(digests) > MAX_LISTED_BLOBS:
            examples += ", ..."
        blobs = f"{len(digests)} of its blobs ({examples})"
        force = f"raftctl node {f'replace {name} {self._successor}' if self._successor else f'remove {name}'} --force"
        if name in repair.unreachable:
            return InvalidChange(
                f"{name} is unreachable, and no other voter has a verified replica of {blobs}",
                hint=f"retry once {name} responds; to accept losing these blobs: {force}",
            )
        if (record := self._member.state.blob(digests[0])) and record.unreadable:
            return InvalidChange(
                f"{name} cannot hand off {blobs}: replicas are unreadable on {', '.join(record.unreadable)}",
                hint=f"check the disks there and retry; to accept losing these blobs: {force}",
            )
        return InvalidChange(
            f"without {name}, {blobs} would be under-replicated: {repair.reason(digests[0])}",
            hint=f"retry when the other voters are up and have free space, or {force}",
        )
