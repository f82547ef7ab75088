"""Cluster-wide blob access for members and workers: replication, fetching and repair.

The *directory* is the replicated list of all blobs and their *locations*, the nodes that store a replica. Blobs are
transferred in groups; a large blob is a group of one (``raftd.blobs.local``).

An attempt stores a blob in three steps:

1. Log the intent (``Task.pinned_blobs``), which protects all replicas from garbage collection until the attempt
   finishes.
   This makes no timing assumptions: the node may be partitioned or paused indefinitely after any step.
2. Write the blob to disk on a quorum.
3. Log the locations. From then on, the leader re-replicates the blob when one of them leaves the cluster.

Other callers skip step 1. Their replicas are kept alive by renewals during step 2 (``raftd.blobs.quorum_write``), and
they must record the locations immediately afterwards (``raftd.node.blob_gc``).
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import stat
from collections import Counter
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Sequence,
)
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import BinaryIO, Protocol, TypeAlias, TypeVar

from msgspec.structs import replace

from raftd.base.frame_size import MAX_FRAME_BYTES
from raftd.base.stall_detection import MonitoredTask, record_progress, with_stall_timeout
from raftd.blobs.disk import DISK_FULL_HINT
from raftd.blobs.local import (
    GROUP_BYTES,
    GROUP_COUNT,
    Blob,
    BlobReader,
    Chunk,
    LocalBlobs,
    is_packable,
    is_small,
    split_groups,
)
from raftd.blobs.quorum_write import QuorumWrite, TransferTimeouts, has_majority
from raftd.blobs.ref import UNREADABLE_HINT, ContentMismatch, NotEnoughReplicas, ReplicaUnreadable
from raftd.errors import (
    BlobNotFound,
    BlobUnreadable,
    DiskFull,
    PeerUnreachable,
    RaftdError,
    StorageError,
    Unavailable,
)
from raftd.scheduler.reads.blob_replication import quorum_size
from raftd.scheduler.rules.blob_records import LOST_BLOB_HINT
from raftd.scheduler.state.commands import DropReplicas, SetUnreadable
from raftd.scheduler.state.model import BlobRecord
from raftd.spec.records import BlobRef

log = logging.getLogger(__name__)

T = TypeVar("T")

DEFAULT_TIMEOUTS = TransferTimeouts()

STALL_COOLDOWN_S = 10.0
"""How long a node is deprioritized after a transfer to it stalls."""

MAX_CONCURRENT_BATCHES = 2
"""The pipeline depth: one batch can be in transit while another is written to disk."""


class PeerBlobs(Protocol):
    """Blob RPCs to other nodes, addressed by name. All methods report progress and may raise ``RaftdError``."""

    async def push(self, node: str, refs: Sequence[BlobRef], chunks: AsyncIterator[Chunk]) -> None:
        """Send a group, and wait until the node has verified, pinned and synced it."""

    def pull(self, node: str, digests: Sequence[str]) -> AsyncGenerator[Chunk, None]:
        """Stream the requested blobs that the node has. Empty chunks are keepalives while it verifies a file."""

    async def pin_replicas(self, node: str, group: Sequence[BlobRecord]) -> dict[str, str]:
        """Call ``ClusterBlobs.pin_replicas`` on a member."""

    async def renew(self, node: str, refs: Sequence[BlobRef], timeout_s: float) -> None:
        """Call ``LocalBlobs.renew`` on a member."""


class BlobDirectory(Protocol):
    """This node's view of the blob directory and the cluster membership."""

    def record(self, digest: str) -> BlobRecord | None:
        """Return a blob's local, possibly stale record, or None if it is unknown."""

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Fetch a blob's record from the leader. Raises a retryable ``RaftdError`` if it is unreachable."""

    def voters(self) -> Sequence[str]:
        """Return the names of the voters."""

    def next_voters(self) -> Sequence[str]:
        """Return the voters after any pending membership changes."""

    def members(self) -> Sequence[str]:
        """Return the names of all voters and learners."""

    def is_up(self, node: str) -> bool:
        """Return whether a node is believed to be reachable. Such nodes are tried first."""


RecordLocations: TypeAlias = Callable[[BlobRef, Sequence[str], int], Awaitable[None]]
"""Logs a blob's locations, or that the given task's running attempt intends to store it.

After a ``RaftdError`` the outcome is unknown, but it is safe to retry.
"""

ReplicaReport: TypeAlias = DropReplicas | SetUnreadable

ReportReplicas: TypeAlias = Callable[[ReplicaReport], Awaitable[None]]
"""Logs a change to this member's own replicas. Raises ``RaftdError``."""


@dataclass(slots=True)
class _Batch:
    """Small blobs from concurrent callers, coalesced into one quorum write."""

    write: MonitoredTask[tuple[str, ...]] = field(init=False)
    blobs: list[Blob] = field(default_factory=list)
    size_bytes: int = 0


@dataclass(slots=True)
class _Flight:
    """An in-flight fetch, shared by all callers that need the blob."""

    transfer: MonitoredTask[None]
    waiter_count: int = 0


@dataclass(slots=True, eq=False)
class _Upload:
    """The per-node progress of a blob that an attempt is storing."""

    size_bytes: int
    sent_bytes: Counter[str] = field(default_factory=Counter)


class ClusterBlobs:
    """Writes blobs to a quorum, and reads them from any location.

    Args:
        node: this node's name.
        report: logs lost and unreadable replicas. None for workers, which are ephemeral and therefore never locations.
    """

    def __init__(
        self,
        node: str,
        local: LocalBlobs,
        peers: PeerBlobs,
        directory: BlobDirectory,
        record_locations: RecordLocations,
        report: ReportReplicas | None,
        timeouts: TransferTimeouts = DEFAULT_TIMEOUTS,
    ) -> None:
        self.local = local
        self.directory = directory
        self._node = node
        self._peers = peers
        self._record_locations = record_locations
        self._report = report
        self._timeouts = timeouts
        self._uploads: dict[_Upload, int] = {}
        """Maps each upload in progress to its task id."""
        self._open_batch: _Batch | None = None
        self._batch_permits = asyncio.Semaphore(MAX_CONCURRENT_BATCHES)
        self._write_count = 0
        self._cooldown_until_s: dict[str, float] = {}
        self._flights: dict[str, _Flight] = {}

    # --- storing --------------------------------------------------------------------------------------------------

    async def store(self, contents: Iterable[bytes]) -> tuple[list[BlobRef], tuple[str, ...]]:
        """Store blobs. Return their references, in order, and their locations. Raises like ``replicate``."""
        blobs = [await self.local.ingest(data) for data in contents]
        return [blob.ref for blob in blobs], await self.replicate(blobs)

    async def put(self, data: bytes, task_id: int) -> BlobRef:
        """Store a blob for a task's running attempt, and add it to the directory.

        Raises:
            StorageError: this node's disk is full or has failed.
            RaftdError: there is no quorum or no leader. It is safe to retry.
        """
        return await self._publish(self.local.ingest(data), task_id)

    async def put_file(self, path: Path, task_id: int) -> BlobRef:
        """Like ``put``, but for a file. Also raises ``OSError`` unless it is a readable regular file."""
        # A device or pipe might never reach EOF.
        if not stat.S_ISREG(mode := (await asyncio.to_thread(path.stat)).st_mode):
            raise OSError(errno.EINVAL, f"not a regular file (mode {mode:o})", str(path))
        with await asyncio.to_thread(path.open, "rb") as file:
            size_bytes = os.fstat(file.fileno()).st_size
            frames = _read_frames(file, size_bytes)
            return await self._publish(self.local.receive(frames, None, size_bytes), task_id)

    async def _publish(self, ingestion: Awaitable[Blob], task_id: int) -> BlobRef:
        """Ingest a blob, log the intent, replicate the blob and log its locations."""
        try:
            blob = await ingestion
        except DiskFull as error:  # not retryable, unlike a full quorum: the task can run on another node
            raise StorageError(error.message, DISK_FULL_HINT) from error
        upload = _Upload(blob.ref.size_bytes)
        self._uploads[upload] = task_id
        try:
            await self._record_locations(blob.ref, (), task_id)
            await self._record_locations(blob.ref, await self.replicate([blob], upload.sent_bytes), task_id)
        finally:
            del self._uploads[upload]
            if self._report is None:
                await self.local.unpin(blob)
        return blob.ref

    def upload_progress(self, task_id: int) -> tuple[int, int]:
        """Return the bytes sent to a quorum and the total bytes of a task's current uploads."""
        quorum = quorum_size(self.directory.voters())
        uploads = [upload for upload, owner in self._uploads.items() if owner == task_id]
        sent = [sorted(upload.sent_bytes.values()) for upload in uploads]
        total = sum(upload.size_bytes for upload in uploads)
        return sum(sizes[-quorum] for sizes in sent if len(sizes) >= quorum), total

    async def replicate(
        self, blobs: Sequence[Blob], sent_bytes: Counter[str] | None = None
    ) -> tuple[str, ...]:
        """Write blobs to a quorum. Return the nodes that store all of them.

        Small blobs are batched while earlier writes are in flight, so those that arrive within a few milliseconds share
        one RPC and one fsync per location.

        Args:
            sent_bytes: updated with a large blob's per-node progress.

        Raises:
            NotEnoughReplicas: no quorum stored them. It is safe to retry.
            DiskFull: too many voters are out of disk space.
        """
        if not all(is_small(blob.ref) for blob in blobs):
            # A batched large blob would delay the small ones and could not be cancelled.
            return await self._push_quorum(
                blobs, Counter() if sent_bytes is None else sent_bytes, self._timeouts.stall_s
            )
        batch = self._open_batch
        if batch is None:
            batch = self._open_batch = _Batch()
            batch.write = MonitoredTask(self._store_batch(batch))
            # Retrieve the exception, so that asyncio does not log it if all callers were cancelled.
            batch.write.task.add_done_callback(lambda done: done.cancelled() or done.exception())
        else:
            batch.write.add_waiter()
        batch.blobs += blobs
        batch.size_bytes += sum(blob.ref.size_bytes for blob in blobs)
        if batch.size_bytes >= GROUP_BYTES:
            self._open_batch = None
        return await asyncio.shield(batch.write.task)

    async def _store_batch(self, batch: _Batch) -> tuple[str, ...]:
        async with self._batch_permits:
            if self._open_batch is batch:
                self._open_batch = None
            return await self._push_quorum(batch.blobs, Counter(), self._timeouts.hedge_delay_s)

    async def _push_quorum(
        self, blobs: Sequence[Blob], sent_bytes: Counter[str], stall_s: float
    ) -> tuple[str, ...]:
        push = partial(self._push, blobs, sent_bytes)
        return await self._write_quorum([blob.ref for blob in blobs], push, sent_bytes, stall_s)

    async def replicate_existing(self, ref: BlobRef) -> tuple[str, ...]:
        """Deduplicate an upload by replicating the cluster's existing copy of the blob to a quorum.

        Return the locations, or an empty tuple if the client must upload the data.
        """
        record = self.directory.record(ref.digest) or BlobRecord(ref, ())
        if record.ref != ref or not (record.locations or self.local.stat(ref.digest)):
            return ()

        async def pin_replicas(node: str) -> None:
            if failures := await self.hold_on(node, [record]):
                raise BlobNotFound(failures[ref.digest])

        try:
            return await self._write_quorum(
                [ref], pin_replicas, Counter(), self._timeouts.stall_s, record.locations
            )
        except NotEnoughReplicas:
            return ()

    async def _write_quorum(
        self,
        refs: Sequence[BlobRef],
        store: Callable[[str], Awaitable[None]],
        sent_bytes: Counter[str],
        stall_s: float,
        preferred: Collection[str] = (),
    ) -> tuple[str, ...]:
        voters, next_voters = self.directory.voters(), self.directory.next_voters()
        if sum(map(self._is_healthy, next_voters)) < quorum_size(next_voters):
            next_voters = voters  # otherwise every write would wait for a node that is down
        candidates = self._rank_nodes(list(dict.fromkeys((*voters, *next_voters))), preferred)
        write = QuorumWrite(store, partial(self.renew_on, refs=refs), candidates, sent_bytes, self._timeouts)
        with self.local.protect(refs):
            locations = await write.run(voters, next_voters, stall_s)
        if write.stalled:
            self._start_cooldown(write.stalled)
        if has_majority(locations, voters):
            return tuple(sorted(locations))
        if write.full and not has_majority(set(voters) - write.full, voters):
            raise DiskFull(f"too many disks are full: {', '.join(sorted(write.full))}", hint=DISK_FULL_HINT)
        voter_locations = tuple(sorted(locations.intersection(voters)))
        raise NotEnoughReplicas(refs[0].digest, quorum_size(voters), voter_locations, write.failures)

    def _start_cooldown(self, nodes: Collection[str]) -> None:
        now_s = asyncio.get_running_loop().time()
        unexpired = {node: until_s for node, until_s in self._cooldown_until_s.items() if until_s > now_s}
        self._cooldown_until_s = unexpired | dict.fromkeys(nodes, now_s + STALL_COOLDOWN_S)

    def _is_healthy(self, node: str) -> bool:
        """Return whether a node is likely to respond."""
        in_cooldown = self._cooldown_until_s.get(node, 0.0) > asyncio.get_running_loop().time()
        return node == self._node or (self.directory.is_up(node) and not in_cooldown)

    def _rank_nodes(self, nodes: Sequence[str], preferred: Collection[str]) -> list[str]:
        """Order the candidates for a quorum write, breaking ties round-robin."""
        self._write_count += 1
        start = self._write_count % max(len(nodes), 1)
        return sorted(
            (*nodes[start:], *nodes[:start]),
            key=lambda node: (not self._is_healthy(node), node not in preferred, node != self._node),
        )

    async def _push(self, blobs: Sequence[Blob], sent_bytes: Counter[str], node: str) -> None:
        async def tally(parts: AsyncIterator[Chunk]) -> AsyncGenerator[Chunk, None]:
            async for chunk in parts:
                yield chunk
                sent_bytes[node] += sum(map(len, chunk.values()))

        for group in split_groups(blobs):
            if node == self._node:
                await self.local.pin(group)
            else:
                async with aclosing(self.local.send(group, node)) as parts, aclosing(tally(parts)) as sent:
                    await self._peers.push(node, [blob.ref for blob in group], sent)
            record_progress()
        sent_bytes[node] = sum(blob.ref.size_bytes for blob in blobs)

    async def renew_on(self, node: str, refs: Sequence[BlobRef]) -> None:
        """Extend the GC grace period of a member's new replicas. Raises ``BlobNotFound``, ``Unavailable``."""
        for start in range(0, len(refs), GROUP_COUNT):
            group = refs[start : start + GROUP_COUNT]
            if node == self._node:
                await self.local.renew(group)
            else:
                await self._peers.renew(node, group, 2 * self._timeouts.renew_interval_s)

    # --- verifying and repairing ----------------------------------------------------------------------------------

    async def pin_replicas(self, group: Sequence[BlobRecord]) -> dict[str, str]:
        """Verify this member's replicas of a group, fetch the missing ones, and pin them all.

        If the member cannot recover a missing or corrupt replica, it removes itself from the locations. After a read
        error it remains a location, but marks its replica as unreadable.

        Returns:
            An error message for each digest that failed.
        """
        # Other nodes often have an intact cached copy, because a task has read the blob there.
        live_members = list(filter(self.directory.is_up, self.directory.members()))
        missing = {
            record.ref: replace(record, locations=(*record.locations, *live_members)) for record in group
        }
        try:
            for ref in await self.local.pin_intact(list(missing)):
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
            if not self._has_replica(record):
                if self._node in record.locations:
                    lost.append(record.ref.digest)
            elif self.local.stat(record.ref.digest) is None and self._node not in record.unreadable:
                unreadable.append(record.ref.digest)
        if lost and self._report:
            log.warning(
                "lost %d blob replicas and failed to refetch them, such as %s", len(lost), lost[0][:12]
            )
            await self._report(DropReplicas(self._node, tuple(lost)))
        if unreadable and self._report:
            await self._report(SetUnreadable(self._node, tuple(unreadable), True))

    def _has_replica(self, record: BlobRecord) -> bool:
        """Return whether this node has a blob, readable or not. A replica may be in a pack that failed to load."""
        digest, may_be_packed = record.ref.digest, self._node in record.locations and is_packable(record.ref)
        return (may_be_packed and self.local.is_unreadable(digest)) or self.local.contains(digest)

    async def reinstate(self, group: Sequence[BlobRecord]) -> None:
        """Reverify replicas that are marked as unreadable, and unmark the intact ones. Raises ``RaftdError``."""
        intact = await self.local.pin_intact([record.ref for record in group])
        if intact and self._report:
            await self._report(SetUnreadable(self._node, tuple(ref.digest for ref in intact), False))
            log.info("%d blob replicas are readable again", len(intact))

    async def _fetch_and_pin(self, group: Sequence[BlobRecord]) -> dict[BlobRef, RaftdError]:
        if group and not is_packable(ref := group[0].ref):
            await self._single_flight(ref.digest, partial(self._fetch_replica, group[0]))
            await self.local.pin([Blob(ref, None)])
            return {}
        blobs, errors = await self._pull(group)
        await self.local.write(blobs)
        # Read them back, as ``pin`` does for files, so that a replica on a failing disk does not count.
        readable = {ref for ref, _ in await self.local.load(ref.digest for ref, _ in blobs)}
        return errors | {ref: ReplicaUnreadable(ref.digest) for ref, _ in blobs if ref not in readable}

    async def hold_on(self, node: str, group: Sequence[BlobRecord]) -> dict[str, str]:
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
            timeout_s = self._timeouts.stall_s if self.directory.is_up(node) else self._timeouts.hedge_delay_s
            try:
                await self._peers.renew(node, (), timeout_s)
            except RaftdError as error:
                errors[node] = f"{node} is not responding ({error.message})"

        await asyncio.gather(*(probe(node) for node in self.directory.members() if node != self._node))
        return errors

    # --- bulk reads -----------------------------------------------------------------------------------------------

    async def read(self, digests: Collection[str]) -> dict[str, bytes]:
        """Return the contents of packable blobs by digest, omitting any that are unavailable.

        Only small blobs are fetched from other nodes, because a stream waits for the result.
        """
        blobs = await self.local.load(digests)
        missing = set(digests).difference(blob.ref.digest for blob in blobs)
        records = map(self.directory.record, sorted(missing))
        for group in split_groups(record for record in records if record and is_small(record.ref)):
            blobs += (await self._pull(group))[0]
        return {ref.digest: data for ref, data in blobs if data is not None}

    async def open_group(self, group: Sequence[BlobRecord]) -> list[BlobReader]:
        """Open a group of blobs, even if the directory no longer lists them. Unavailable ones are omitted.

        Raises:
            DiskFull: this node has no space to cache a large blob.
            BlobUnreadable: this node cannot read a large blob that it has just cached.
        """
        # The caller's records may have stale locations.
        group = [self.directory.record(record.ref.digest) or record for record in group]
        with suppress(BlobNotFound, BlobUnreadable):  # the local file was bad, so fetch it again
            return [await self.local.open(blob) for blob in (await self._load(group))[0]]
        return [await self.local.open(blob) for blob in (await self._pull(group))[0]]

    async def _load(self, group: Sequence[BlobRecord]) -> tuple[list[Blob], dict[BlobRef, RaftdError]]:
        """Like ``_pull``, but prefer local copies."""
        local = await self.local.load(record.ref.digest for record in group)
        refs = {blob.ref for blob in local}
        pulled, errors = await self._pull([record for record in group if record.ref not in refs])
        return local + pulled, errors

    async def _pull(self, group: Sequence[BlobRecord]) -> tuple[list[Blob], dict[BlobRef, RaftdError]]:
        """Fetch a group from remote locations. Return the blobs received, and an error for each of the rest.

        Raises:
            DiskFull: this node has no space for a large blob, so trying another location would not help.
        """
        blobs: list[Blob] = []
        missing: dict[BlobRef, dict[str, RaftdError]] = {record.ref: {} for record in group}
        locations = dict.fromkeys(node for record in group for node in record.locations if node != self._node)
        nodes = sorted(locations, key=lambda node: not self._is_healthy(node))
        for node in nodes:
            records = [record for record in group if record.ref in missing and node in record.locations]
            if not records:
                continue
            failure: RaftdError = BlobNotFound("no replica")
            try:
                # If our own link is slow, every location appears to stall, so give the last one more time.
                timeout_s = self._timeouts.timeout_s if node == nodes[-1] else self._timeouts.stall_s
                blobs += await self._pull_from(node, records, timeout_s)
            except DiskFull:
                raise
            except (BlobNotFound, ContentMismatch, Unavailable) as error:
                log.info("failed to fetch %d blobs from %s: %s", len(records), node, error)
                failure = error
            for record in records:
                missing[record.ref][node] = failure
            for blob in blobs:
                missing.pop(blob.ref, None)
        for record in group:
            if record.ref in missing and self._has_replica(record):
                missing[record.ref][self._node] = ReplicaUnreadable(record.ref.digest)
        return blobs, {ref: _fetch_error(ref, failures) for ref, failures in missing.items()}

    async def _pull_from(self, node: str, group: Sequence[BlobRecord], timeout_s: float) -> list[Blob]:
        """Fetch a group from one node. Raises ``PeerUnreachable``, ``BlobNotFound``, ``BlobUnreadable``."""

        async def pull_chunks() -> AsyncGenerator[Chunk, None]:
            try:
                async with aclosing(self._peers.pull(node, [rec.ref.digest for rec in group])) as chunks:
                    async for chunk in chunks:
                        yield chunk
            except (BlobUnreadable, StorageError) as error:
                raise BlobUnreadable(error.message) from error
            except RaftdError as error:
                # Convert remote errors, so that the caller fails over to another location.
                error_type = PeerUnreachable if error.retryable else BlobNotFound
                raise error_type(error.message) from error

        async def receive() -> list[Blob]:
            async with aclosing(pull_chunks()) as chunks:
                return await self.local.receive_group(chunks, pinned=self._node in group[0].locations)

        try:
            return await with_stall_timeout(receive(), timeout_s)
        except TimeoutError:
            raise PeerUnreachable(f"{node} sent nothing for {timeout_s:.3g} s") from None

    # --- fetching a single blob -----------------------------------------------------------------------------------

    async def fetch(self, digest: str) -> Path:
        """Return the path of a freshly verified local copy. Raises like ``ensure_local``."""
        return await self._ensure_verified(digest, self.local.path)

    async def open(self, digest: str) -> BlobReader:
        """Open a freshly verified local copy. Raises like ``ensure_local``."""
        return await self._ensure_verified(digest, self._open_local)

    async def _open_local(self, digest: str) -> BlobReader:
        if not (blobs := await self.local.load([digest])):
            raise BlobNotFound(f"the local replica of blob {digest[:12]} is corrupt or unreadable")
        return await self.local.open(blobs[0])

    async def _ensure_verified(self, digest: str, verify: Callable[[str], Awaitable[T]]) -> T:
        await self.ensure_local(digest)
        with suppress(BlobNotFound, BlobUnreadable):  # the local copy was bad, so fetch it again
            return await verify(digest)
        await self.ensure_local(digest)
        try:
            return await verify(digest)
        except (BlobNotFound, BlobUnreadable) as error:  # the blob exists, so this node's disk is at fault
            raise _unreadable_error(digest, [self._node]) from error

    async def ensure_local(self, digest: str) -> None:
        """Fetch a blob unless it is already local. Concurrent calls for the same blob share one transfer.

        Raises ``BlobNotFound`` if no node has the blob, and ``PeerUnreachable`` if one that may have it is unreachable.
        Also raises ``BlobUnreadable``, ``BadDigest``, ``DiskFull``, ``StorageError``.
        """
        await self.local.retry_unreadable([digest])
        if self.local.stat(digest) is None:
            await self._single_flight(digest, partial(self._locate_and_fetch, digest))

    async def _single_flight(self, digest: str, transfer: Callable[[], Coroutine[None, None, None]]) -> None:
        """Join the in-flight transfer of a blob, or start one."""
        flight = self._flights.get(digest)
        if flight is None:
            flight = self._flights[digest] = _Flight(MonitoredTask(transfer()))
            flight.transfer.task.add_done_callback(lambda _: self._remove_flight(digest, flight))
        else:
            flight.transfer.add_waiter()
        flight.waiter_count += 1
        try:
            await asyncio.shield(flight.transfer.task)
        finally:
            flight.waiter_count -= 1
            if not flight.waiter_count and not flight.transfer.task.done():
                # The last waiter was cancelled. Abort the transfer; a later request starts a new one.
                self._remove_flight(digest, flight)
                flight.transfer.task.cancel()

    def _remove_flight(self, digest: str, flight: _Flight) -> None:
        if self._flights.get(digest) is flight:
            del self._flights[digest]

    async def _locate_and_fetch(self, digest: str) -> None:
        """Look up a blob's locations and fetch it.

        The local record may be stale, because an attempt can start before this node has applied the entry that records
        its input. The leader is therefore consulted before raising ``BlobNotFound``.
        """
        if (cached := self.directory.record(digest)) is not None:
            with suppress(BlobNotFound):
                await self._fetch_replica(cached)
                return
        if (latest := await self.directory.latest_record(digest)) is None:
            raise BlobNotFound(f"blob {digest[:12]} not found")
        if not latest.locations:
            raise BlobNotFound(f"blob {digest[:12]} is lost: no member has a replica", hint=LOST_BLOB_HINT)
        await self._fetch_replica(latest)

    async def _fetch_replica(self, record: BlobRecord) -> None:
        blobs, errors = await self._pull([record])
        if errors:
            raise errors[record.ref]
        # If this node is a recorded location, the new copy replaces a lost or corrupt replica and must not be evicted.
        await self.local.write(blobs, pinned=self._node in record.locations)


def _unreadable_error(digest: str, nodes: Iterable[str]) -> BlobUnreadable:
    return BlobUnreadable(
        f"blob {digest[:12]} is unreadable on {', '.join(sorted(nodes))}", hint=UNREADABLE_HINT
    )


def _fetch_error(ref: BlobRef, failures: dict[str, RaftdError]) -> RaftdError:
    if unreadable := [node for node, error in failures.items() if isinstance(error, BlobUnreadable)]:
        return _unreadable_error(ref.digest, unreadable)
    reasons = (
        "; ".join(f"{node}: {error}" for node, error in failures.items()) or "no other node has a replica"
    )
    cls = PeerUnreachable if any(error.retryable for error in failures.values()) else BlobNotFound
    return cls(f"cannot fetch blob {ref.digest[:12]} ({reasons})", hint="raftctl doctor")


async def _read_frames(file: BinaryIO, size_bytes: int) -> AsyncIterator[bytes]:
    """Yield the first ``size_bytes`` of a file, even if it grows in the meantime."""
    while size_bytes > 0 and (frame := await asyncio.to_thread(file.read, min(MAX_FRAME_BYTES, size_bytes))):
        yield frame
        size_bytes -= len(frame)
