"""Delete blobs that nothing refers to, and replace copies that are damaged or missing.

Every node cleans its own disk. The leader also removes unused blobs from the blob directory, the replicated list of
all blobs. Then the nodes delete their copies. A node that is down deletes them after its next start.

A new blob is on the disks before the log lists its holders, and must not be deleted in between:

- An attempt tells the log about a blob before it stores the blob (``raftd.blobs.cluster``). So it can take any time.
- All other new copies are renewed until enough nodes have them (``raftd.blobs.quorum_write``), and the command is proposed
  right after that. So a node keeps a copy for a while after it was stored or renewed. The command may then still wait
  for a quorum, so the node also waits for a write barrier before it deletes anything.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

from raftd.base.backoff import until_next_multiple_s
from raftd.blobs.local import LocalBlobs, ReplicaVersion, split_groups
from raftd.errors import RaftdError
from raftd.node.blob_directory import REQUEST_TIMEOUT_S, scan_blobs
from raftd.node.member_context import MemberContext
from raftd.scheduler.reads.blob_replication import live_voters, under_replicated
from raftd.scheduler.rules.blob_records import is_needed_on, is_unused
from raftd.scheduler.state.commands import ForgetBlobs
from raftd.scheduler.state.model import BlobRecord, FencingToken

log = logging.getLogger(__name__)

INTERVAL_S = 30.0
"""How often each member checks some copies for damage, and looks for unused and for small blobs to delete."""

FILE_CHECKS = 6
"""How often in this time it looks for files to delete. An operator may be waiting for their space."""

CORRUPTION_CHECKS = 30
"""How often in this time it looks whether a read has found a damaged copy."""

GRACE_S = 60.0
"""How long to keep a small copy that is not needed. It may be new, or a backup may still read it."""

UNRECORDED_MS = 30_000
"""How long after its last use to keep a file that has no record: it is new, or its blob was removed."""

IDLE_MS = 600_000
"""How long after its last use to keep any other file that is not needed. A task may still open its path."""

YIELD_EVERY = 1000
"""After checking this many copies, let the event loop do other work."""


class BlobGarbageCollector:
    """The cleanup of one member.

    Args:
        write_barrier: waits until all commands that were proposed before are applied on this node, or will never be.
    """

    def __init__(
        self,
        member: MemberContext,
        write_barrier: Callable[[], Awaitable[None]],
        *,
        interval_s: float = INTERVAL_S,
        grace_s: float = GRACE_S,
        unrecorded_ms: int = UNRECORDED_MS,
        idle_ms: int = IDLE_MS,
    ) -> None:
        self._member = member
        self._local = member.blobs.local
        self._write_barrier = write_barrier
        self._interval_s = interval_s
        self._grace_s = grace_s
        self._unrecorded_ms = unrecorded_ms
        self._idle_ms = idle_ms
        self._corruption_count: int | None = 0
        """``LocalBlobs.bad_replica_count`` at the last search for missing copies; None if the next one is due."""
        self._delete_lock = asyncio.Lock()
        self._unneeded: set[ReplicaVersion] = set()
        """The small copies that were not needed at the last check."""
        self._unneeded_at_s = 0.0

    async def run(self) -> None:
        """Clean up until cancelled."""
        tick_s = self._interval_s / CORRUPTION_CHECKS

        async def repeat(step: Callable[[], Awaitable[None]], count: int) -> None:
            while True:
                await asyncio.sleep(self._interval_s / count - tick_s + until_next_multiple_s(tick_s))
                # This fails while there is no leader. The next round tries again.
                with suppress(RaftdError):
                    await step()

        # Each has its own loop: verifying or fetching a large blob can take minutes.
        await asyncio.gather(
            repeat(self.clean, 1),
            repeat(self.delete_files, FILE_CHECKS),
            repeat(self.restore_missing, CORRUPTION_CHECKS),
        )

    async def clean(self) -> None:
        """Check some copies on this node for damage, forget unused blobs, and delete small copies.

        Raises:
            RaftdError: no leader answered in time, or the disk failed.
        """
        await self._local.scrub_next()
        self._corruption_count = None
        if self._member.node.is_leader:
            await self._drop_unreferenced()
        await self._delete(await self._expired_replicas())

    async def delete_files(self) -> None:
        """Delete the files that this node need not keep. Raises like ``clean``."""
        unneeded = await self._filter_unneeded(self._local.disk.idle(self._unrecorded_ms))
        idle = set(self._local.disk.idle(self._idle_ms) if unneeded else ())
        if garbage := [
            replica for replica in unneeded if replica in idle or self._member.state.blob(replica[0]) is None
        ]:
            await self._delete(garbage)

    async def _drop_unreferenced(self) -> None:
        """Remove the blobs to which nothing refers from the blob directory."""
        state, count = self._member.state, 0
        async for unused in scan_blobs(state, lambda record: is_unused(state, record, state.cluster_time_ms)):
            command = ForgetBlobs(tuple(record.ref.digest for record in unused))
            await self._member.node.propose([command], timeout=REQUEST_TIMEOUT_S)
            count += len(unused)
        if count:
            log.info("deleting %d unreferenced blobs", count)

    async def _delete(self, garbage: Sequence[ReplicaVersion]) -> None:
        """Delete copies, except those that are needed or stored again in the meantime."""
        if garbage:
            await self._write_barrier()
        async with self._delete_lock:  # two threads must not remove the same pack
            await self._local.delete(await self._filter_unneeded(garbage))

    async def _expired_replicas(self) -> list[ReplicaVersion]:
        """Return the small copies that were neither needed nor stored again since the last check."""
        loop = asyncio.get_running_loop()
        if self._unneeded and loop.time() - self._unneeded_at_s < self._grace_s:
            return []
        unneeded = await self._filter_unneeded(self._local.packs.entries())
        previous, self._unneeded, self._unneeded_at_s = self._unneeded, set(unneeded), loop.time()
        return [replica for replica in unneeded if replica in previous]

    async def _filter_unneeded(self, replicas: Iterable[ReplicaVersion]) -> list[ReplicaVersion]:
        unneeded = []
        for number, replica in enumerate(replicas):
            if not self._is_needed(replica[0]):
                unneeded.append(replica)
            if number % YIELD_EVERY == 0:
                await asyncio.sleep(0)
        return unneeded

    def _is_needed(self, digest: str) -> bool:
        state = self._member.state
        if is_needed_on(state, digest, self._member.local.name):
            return True
        if (record := state.blob(digest)) is None:
            return False
        # A read error takes a node off the holders. Its replica may still be the one from which the blob is repaired.
        return record.holders in under_replicated(
            state, live_voters(state, self._member.cluster_clock.now_ms())
        )

    async def restore_missing(self) -> None:
        """Fetch blobs that this node should have and does not have. If that fails, take it off their holders."""
        if self._corruption_count == self._local.bad_replica_count:
            return
        self._corruption_count = self._local.bad_replica_count

        def is_missing(record: BlobRecord) -> bool:
            return self._member.local.name in record.holders and self._local.stat(record.ref.digest) is None

        async for missing in scan_blobs(self._member.state, is_missing):
            log.warning("refetching %d corrupt or missing replicas", len(missing))
            for group in split_groups(missing):
                await self._member.blobs.hold(group)


class WorkerGarbageCollector:
    """The cleanup of a worker. Its files are only cached copies, and it does not learn which blobs were removed.

    Args:
        running: returns the tokens of the attempts that run on this worker.
    """

    def __init__(self, local: LocalBlobs, running: Callable[[], frozenset[FencingToken]]) -> None:
        self._local = local
        self._running = running
        self._idle: list[ReplicaVersion] = []
        self._readers: frozenset[FencingToken] = frozenset()
        """The attempts that may have the paths of the idle files."""

    async def run(self) -> None:
        """Clean up until cancelled."""
        while True:
            await asyncio.sleep(until_next_multiple_s(INTERVAL_S))
            try:
                await self.clean()
            except RaftdError as error:
                log.warning("failed to evict cached blobs: %s", error.message)

    async def clean(self) -> None:
        """Delete the files that were idle at the last check, if the attempts of that time have ended."""
        running = self._running()
        if running.isdisjoint(self._readers):
            garbage, self._idle, self._readers = self._idle, list(self._local.disk.idle(IDLE_MS)), running
            if garbage:
                await self._local.delete(garbage)
