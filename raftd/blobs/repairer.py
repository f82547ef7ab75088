"""Verifies and restores a member's replicas, and reports those that are lost or unreadable.

``raftd.leader.blob_repair`` and ``raftd.node.blob_gc`` decide which replicas to repair, and when.

Read errors can be transient, and correlated across replicas. A member with an unreadable replica therefore remains a
location, and only marks itself in ``BlobRecord.unreadable``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from raftd.base.stall_detection import with_stall_timeout
from raftd.blobs.fetcher import BlobFetcher
from raftd.blobs.local import Blob, LocalBlobs, is_packable
from raftd.blobs.protocols import BlobDirectory, PeerBlobs, ReportReplicas
from raftd.blobs.quorum_write import TransferTimeouts
from raftd.blobs.ref import ReplicaUnreadable
from raftd.errors import PeerUnreachable, RaftdError
from raftd.scheduler.state.commands import DropReplicas, SetUnreadable
from raftd.scheduler.state.model import BlobRecord
from raftd.spec.records import BlobRef

log = logging.getLogger(__name__)


class ReplicaRepairer:
    """Makes a member store intact replicas of blobs that the cluster already has.

    Args:
        node: this node's name.
        report: logs lost and unreadable replicas. None for workers, which are never locations.
    """

    def __init__(
        self,
        node: str,
        local: LocalBlobs,
        peers: PeerBlobs,
        directory: BlobDirectory,
        *,
        fetcher: BlobFetcher,
        report: ReportReplicas | None,
        timeouts: TransferTimeouts,
    ) -> None:
        self._node = node
        self._local = local
        self._peers = peers
        self._directory = directory
        self._fetcher = fetcher
        self._report = report
        self._timeouts = timeouts

    async def pin_replicas(self, group: Sequence[BlobRecord]) -> dict[str, str]:
        """Verify this member's replicas of a group, fetch the missing ones, and pin them all.

        If the member cannot recover a missing or corrupt replica, it removes itself from the locations. After a read
        error it remains a location, but marks its replica as unreadable.

        Returns:
            An error message for each digest that failed.
        """
        # Other nodes often have an intact cached copy, because a task has read the blob there.
        live_members = list(filter(self._directory.is_up, self._directory.members()))
        missing = {
            record.ref: replace(record, locations=(*record.locations, *live_members)) for record in group
        }
        try:
            for ref in await self._local.pin_intact(list(missing)):
                del missing[ref]
            errors = await self._fetch_and_pin(list(missing.values()))
        except RaftdError as error:
            errors = dict.fromkeys(missing, error)
        with suppress(RaftdError):  # no leader; the next GC pass retries
            await self._report_bad_replicas([record for record in group if record.ref in errors])
        return {ref.digest: error.message for ref, error in errors.items()}

    async def _report_bad_replicas(self, group: Sequence[BlobRecord]) -> None:
        lost, unreadable = [], []
        for record in group:
            if not self._fetcher.has_replica(record):
                if self._node in record.locations:
                    lost.append(record.ref.digest)
            elif self._local.stat(record.ref.digest) is None and self._node not in record.unreadable:
                unreadable.append(record.ref.digest)
        if lost and self._report:
            log.warning(
                "lost %d blob replicas and failed to refetch them, such as %s", len(lost), lost[0][:12]
            )
            await self._report(DropReplicas(self._node, tuple(lost)))
        if unreadable and self._report:
            await self._report(SetUnreadable(self._node, tuple(unreadable), True))

    async def reinstate(self, group: Sequence[BlobRecord]) -> None:
        """Reverify replicas that are marked as unreadable, and unmark the intact ones. Raises ``RaftdError``."""
        intact = await self._local.pin_intact([record.ref for record in group])
        if intact and self._report:
            await self._report(SetUnreadable(self._node, tuple(ref.digest for ref in intact), False))
            log.info("%d blob replicas are readable again", len(intact))

    async def _fetch_and_pin(self, group: Sequence[BlobRecord]) -> dict[BlobRef, RaftdError]:
        if group and not is_packable(ref := group[0].ref):
            await self._fetcher.refetch(group[0])
            await self._local.pin([Blob(ref, None)])
            return {}
        blobs, errors = await self._fetcher.pull(group)
        await self._local.write(blobs)
        # Read them back, as ``pin`` does for files, so that a replica on a failing disk does not count.
        readable = {ref for ref, _ in await self._local.load(ref.digest for ref, _ in blobs)}
        return errors | {ref: ReplicaUnreadable(ref.digest) for ref, _ in blobs if ref not in readable}

    async def pin_replicas_on(self, node: str, group: Sequence[BlobRecord]) -> dict[str, str]:
        """Run ``pin_replicas`` on any member. Raises ``RaftdError`` if it is unreachable or stalls."""
        timeout_s = 2 * self._timeouts.timeout_s  # the member may itself be waiting for a stalled peer
        try:
            return await with_stall_timeout(
                self.pin_replicas(group) if node == self._node else self._peers.pin_replicas(node, group),
                timeout_s,
            )
        except TimeoutError:
            raise PeerUnreachable(f"{node} made no progress for {timeout_s:g} s") from None

    async def unreachable_members(self) -> dict[str, str]:
        """Probe all other members. Return an error message for each unreachable one, by name."""
        errors = {}

        async def probe(node: str) -> None:
            timeout_s = (
                self._timeouts.stall_s if self._directory.is_up(node) else self._timeouts.hedge_delay_s
            )
            try:
                await self._peers.renew(node, (), timeout_s)
            except RaftdError as error:
                errors[node] = f"{node} is not responding ({error.message})"

        await asyncio.gather(*(probe(node) for node in self._directory.members() if node != self._node))
        return errors
