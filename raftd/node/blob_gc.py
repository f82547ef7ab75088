"""Blob garbage collection, scrubbing, and recovery of corrupt or missing local replicas.

The leader drops unreferenced blobs from the replicated blob directory, and each node then deletes its own replicas. A
node that is down catches up after it restarts.

A new blob reaches disk before its locations are committed, and must not be collected in that window:

- An attempt registers a blob in the log before storing it (``raftd.blobs.writer``), so it can take arbitrarily long.
- Any other new replica is renewed until enough nodes have one (``raftd.blobs.quorum_write``), and the command is
  proposed immediately afterwards. Nodes therefore keep a replica for a grace period after each write or renewal. Since
  the command may still be uncommitted by then, they also wait for a write barrier before deleting.

Most replicas of a released blob (``raftd.scheduler.rules.release``) need no grace period, and are deleted immediately.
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
from raftd.scheduler.state.commands import DeleteBlobs
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.replies import BlobsReleased, Effect
from raftd.spec.records import FencingToken

log = logging.getLogger(__name__)

INTERVAL_S = 30.0
"""How often a member scrubs some replicas, and collects unreferenced blobs and small replicas."""

FILE_SWEEPS = 6
"""How many times per interval blob files are swept. An operator may be waiting for the space."""

READ_RETRIES = 6
"""How many times per interval to retry unreadable replicas."""

CORRUPTION_CHECKS = 30
"""How many times per interval to check whether a read has detected corruption."""

GRACE_S = 60.0
"""The grace period for an unneeded small replica, which may be new or still being read by a backup."""

UNRECORDED_MS = 30_000
"""The idle time before deleting a file with no record, which is either new or belongs to a removed blob."""

IDLE_MS = 600_000
"""The idle time before deleting any other unneeded file. A task may still open it by path."""

YIELD_EVERY = 1000
"""How many replicas to check before yielding to the event loop."""


class BlobGarbageCollector:
    """Garbage-collects and scrubs a member's replicas.

    Args:
        write_barrier: waits until every previously proposed command is either applied locally or can never be.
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
        self._last_bad_count: int | None = 0
        """The value of ``LocalBlobs.bad_replica_count`` at the last scan for missing replicas. None forces a scan."""
        self._delete_lock = asyncio.Lock()
        self._unneeded: set[ReplicaVersion] = set()
        """The small replicas that the last pass marked as unneeded."""
        self._unneeded_at_s = 0.0

    async def run(self) -> None:
        """Collect periodically until cancelled."""
        tick_s = self._interval_s / CORRUPTION_CHECKS

        async def repeat(step: Callable[[], Awaitable[None]], count: int) -> None:
            while True:
                await asyncio.sleep(self._interval_s / count - tick_s + until_next_multiple_s(tick_s))
                # Fails while there is no leader; the next round retries.
                with suppress(RaftdError):
                    await step()

        # The loops are independent, because verifying or fetching a large blob can take minutes.
        await asyncio.gather(
            repeat(self.collect, 1),
            repeat(self.delete_files, FILE_SWEEPS),
            repeat(self.restore_missing, CORRUPTION_CHECKS),
            repeat(self.retry_unreadable, READ_RETRIES),
            self._follow_releases(),
        )

    async def _follow_releases(self) -> None:
        releases: asyncio.Queue[BlobsReleased] = asyncio.Queue()
        # The previous process may have handled older entries, and their blobs may have been written again since.
        replayed_index = self._member.node.status().last_index

        def on_effects(index: int, effects: Sequence[Effect]) -> None:
            if BlobsReleased in map(type, effects) and index > replayed_index:
                for effect in effects:
                    if isinstance(effect, BlobsReleased):
                        releases.put_nowait(effect)

        self._member.applier.on_effects(on_effects)
        async with asyncio.TaskGroup() as deletions:
            while True:
                # Awaited by the task group.
                deletions.create_task(self.delete_released((await releases.get()).records))

    async def delete_released(self, records: Iterable[BlobRecord]) -> None:
        """Delete the local copies of blobs that were just released. The periodic passes delete any that this misses."""
        name = self._member.local.name
        copies = [copy for record in records for copy in self._local.find_released(record, name)]
        with suppress(RaftdError):  # no leader; the second step retries
            await self._delete([replica for replica, needs_grace in copies if not needs_grace])
        await asyncio.sleep(self._unrecorded_ms / 1000)
        with suppress(RaftdError):
            await self._delete([replica for replica, _ in copies if self._local.contains(replica[0])])

    async def collect(self) -> None:
        """Scrub some replicas, drop unreferenced blobs, and delete unneeded small replicas.

        Raises:
            RaftdError: no leader responded in time, or the disk failed.
        """
        await self._local.scrub_next()
        self._last_bad_count = None
        if self._member.node.is_leader:
            await self._drop_unreferenced()
        await self._delete(await self._expired_replicas())

    async def delete_files(self) -> None:
        """Delete unneeded blob files. Raises like ``collect``."""
        unneeded = await self._filter_unneeded(self._local.disk.list_idle(self._unrecorded_ms))
        idle = set(self._local.disk.list_idle(self._idle_ms) if unneeded else ())
        if garbage := [
            replica for replica in unneeded if replica in idle or self._member.state.blob(replica[0]) is None
        ]:
            await self._delete(garbage)

    async def _drop_unreferenced(self) -> None:
        """Remove unreferenced blobs from the blob directory."""
        state, count = self._member.state, 0
        async for unused in scan_blobs(state, lambda record: is_unused(state, record, state.cluster_time_ms)):
            command = DeleteBlobs(tuple(record.ref.digest for record in unused))
            await self._member.node.propose([command], timeout=REQUEST_TIMEOUT_S)
            count += len(unused)
        if count:
            log.info("deleting %d unreferenced blobs", count)

    async def _delete(self, garbage: Sequence[ReplicaVersion]) -> None:
        """Delete replicas, unless they have since become needed or been rewritten."""
        if garbage:
            await self._write_barrier()
        async with self._delete_lock:  # two threads must not remove the same pack
            await self._local.delete(await self._filter_unneeded(garbage))

    async def _expired_replicas(self) -> list[ReplicaVersion]:
        """Return the small replicas that have stayed unneeded and untouched since the last pass."""
        loop = asyncio.get_running_loop()
        if self._unneeded and loop.time() - self._unneeded_at_s < self._grace_s:
            return []
        unneeded = await self._filter_unneeded(self._local.packs.entries())
        previous, self._unneeded, self._unneeded_at_s = self._unneeded, set(unneeded), loop.time()
        return [replica for replica in unneeded if replica in previous]

    async def _filter_unneeded(self, replicas: Iterable[ReplicaVersion]) -> list[ReplicaVersion]:
        unneeded = []
        for i, replica in enumerate(replicas):
            if not self._is_needed(replica[0]):
                unneeded.append(replica)
            if i % YIELD_EVERY == 0:
                await asyncio.sleep(0)
        return unneeded

    def _is_needed(self, digest: str) -> bool:
        state = self._member.state
        if is_needed_on(state, digest, self._member.local.name):
            return True
        if (record := state.blob(digest)) is None:
            return False
        # Even a cached copy may be needed as a repair source.
        now_ms = self._member.cluster_clock.now_ms()
        return record.replicas in under_replicated(state, live_voters(state, now_ms))

    async def restore_missing(self) -> None:
        """Refetch this node's missing and newly unreadable replicas. On failure, report them to the leader."""
        if self._last_bad_count == self._local.bad_replica_count:
            return
        self._last_bad_count = self._local.bad_replica_count

        def is_missing(record: BlobRecord) -> bool:
            if self._member.local.name in record.unreadable and self._local.is_unreadable(record.ref.digest):
                return False  # refetching did not help, so leave it to ``retry_unreadable`` and to repair
            stat = self._local.stat(record.ref.digest)  # an unpinned copy could be evicted
            return self._member.local.name in record.locations and not (stat and stat.pinned)

        async for missing in scan_blobs(self._member.state, is_missing):
            log.warning("refetching %d corrupt, unreadable or missing replicas", len(missing))
            for group in split_groups(missing):
                await self._member.blobs.repairer.pin_replicas(group)

    async def retry_unreadable(self) -> None:
        """Make this node's unreadable replicas count again if they have become readable. Raises like ``collect``."""
        state, name = self._member.state, self._member.local.name
        if any(name in replicas.unreadable for replicas in state.indexes.blobs_by_locations):
            async for records in scan_blobs(state, lambda record: name in record.unreadable):
                for group in split_groups(records):
                    await self._member.blobs.repairer.reinstate(group)


class WorkerGarbageCollector:
    """Evicts idle files from a worker's blob cache. Workers are not notified when blobs are removed.

    Args:
        running: returns the fencing tokens of the worker's running attempts.
    """

    def __init__(self, local: LocalBlobs, running: Callable[[], frozenset[FencingToken]]) -> None:
        self._local = local
        self._running = running
        self._idle: Sequence[ReplicaVersion] = []
        self._readers: frozenset[FencingToken] = frozenset()
        """The attempts that may still hold paths to the idle files."""

    async def run(self) -> None:
        """Collect periodically until cancelled."""
        while True:
            await asyncio.sleep(until_next_multiple_s(INTERVAL_S))
            try:
                await self.collect()
            except RaftdError as error:
                log.warning("failed to evict cached blobs: %s", error.message)

    async def collect(self) -> None:
        """Delete the files marked idle by the last pass, once every attempt that was running then has finished."""
        running = self._running()
        if running.isdisjoint(self._readers):
            garbage, self._idle, self._readers = self._idle, self._local.disk.list_idle(IDLE_MS), running
            if garbage:
                await self._local.delete(garbage)
