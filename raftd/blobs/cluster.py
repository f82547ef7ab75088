"""The blobs of the whole cluster, as one node stores, reads and copies them. Members and workers do this alike.

The *directory* is the replicated list of all blobs and of the nodes that have a copy, the *holders*. Blobs travel
between nodes in groups, and a large blob is a group of one (``raftd.blobs.local``).

An attempt stores a blob in three steps:

1. The log records that the attempt needs the blob (``Task.stored``). From then on, no node deletes a copy of it until
   the attempt has ended. No time is involved: the node may be cut off or paused for any time after each step.
2. A majority of the voters writes the blob to disk.
3. The log records these holders. From then on, the leader replaces the copies of holders that leave the cluster.

All other callers skip the first step. The copies are renewed during the second one (``raftd.blobs.quorum_write``), and the
caller must record the holders right after it (``raftd.node.blob_gc``).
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
    is_small,
    split_groups,
)
from raftd.blobs.quorum_write import QuorumWrite, TransferTimeouts, has_majority
from raftd.blobs.ref import BlobUnreadable, ContentMismatch, NotEnoughReplicas
from raftd.errors import BlobNotFound, DiskFull, PeerUnreachable, RaftdError, Unavailable
from raftd.scheduler.reads.blob_replication import quorum_size
from raftd.scheduler.rules.blob_records import LOST_BLOB_HINT
from raftd.scheduler.state.model import BlobRecord, BlobRef

log = logging.getLogger(__name__)

T = TypeVar("T")

DEFAULT_TIMEOUTS = TransferTimeouts()

STALL_COOLDOWN_S = 10.0
"""If a transfer to a node has stalled, prefer other nodes for this long."""

MAX_CONCURRENT_BATCHES = 2
"""How many batches are stored at the same time: one can be on its way while another one is written."""


class PeerBlobs(Protocol):
    """The blobs on other nodes, by node name. All methods raise ``RaftdError``, and note their progress."""

    async def push(self, node: str, refs: Sequence[BlobRef], chunks: AsyncIterator[Chunk]) -> None:
        """Send a group to a node. Wait until that node has verified, pinned and synced it."""

    def pull(self, node: str, digests: Sequence[str]) -> AsyncGenerator[Chunk, None]:
        """Yield those blobs of a group that a node has. Yield empty pieces while it verifies a file."""

    async def hold(self, node: str, group: Sequence[BlobRecord]) -> dict[str, str]:
        """Call ``ClusterBlobs.hold`` on a member."""

    async def renew(self, node: str, refs: Sequence[BlobRef], timeout_s: float) -> None:
        """Call ``LocalBlobs.renew`` on a member."""


class BlobDirectory(Protocol):
    """The directory, as this node knows it."""

    def record(self, digest: str) -> BlobRecord | None:
        """Return what this node knows about a blob; None if it does not know the blob. The leader may know more."""

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Return what the leader knows about a blob. Raises a retryable ``RaftdError`` if it does not answer."""

    def voters(self) -> Sequence[str]:
        """Return the names of the voters."""

    def next_voters(self) -> Sequence[str]:
        """Return the names of the voters after the changes that the leader prepares; without any, the present ones."""

    def members(self) -> Sequence[str]:
        """Return the names of the voters and the learners."""

    def is_up(self, node: str) -> bool:
        """Return whether a node can probably be reached. Such nodes are tried first."""


RecordHolders: TypeAlias = Callable[[BlobRef, Sequence[str], int], Awaitable[None]]
"""Records in the log which nodes have a blob, or that the running attempt of the task with this id will store it.

After a ``RaftdError`` it is not known whether this has happened. It is safe to try again.
"""

DropReplicas: TypeAlias = Callable[[Sequence[str]], Awaitable[None]]
"""Records in the log that this member does not have the blobs with these digests. Raises ``RaftdError``."""


@dataclass(slots=True)
class _Batch:
    """Small blobs of several callers that are stored together."""

    write: MonitoredTask[tuple[str, ...]] = field(init=False)
    blobs: list[Blob] = field(default_factory=list)
    size_bytes: int = 0


@dataclass(slots=True)
class _Flight:
    """The transfer of a blob to this node, which all callers that need the blob share."""

    transfer: MonitoredTask[None]
    waiter_count: int = 0


@dataclass(slots=True, eq=False)
class _Upload:
    """A blob that an attempt is storing, and how many of its bytes were sent to each node."""

    size_bytes: int
    sent_bytes: Counter[str] = field(default_factory=Counter)


class ClusterBlobs:
    """Stores blobs on a majority of the voters, and reads them from any node that has them.

    Args:
        name: the name of this node.
        drop: None for a worker. It can disappear at any time, so it is never a holder, and may evict all its copies.
    """

    def __init__(
        self,
        name: str,
        local: LocalBlobs,
        peers: PeerBlobs,
        directory: BlobDirectory,
        record_holders: RecordHolders,
        drop: DropReplicas | None,
        timeouts: TransferTimeouts = DEFAULT_TIMEOUTS,
    ) -> None:
        self.local = local
        self.directory = directory
        self._name = name
        self._peers = peers
        self._record_holders = record_holders
        self._drop = drop
        self._timeouts = timeouts
        self._uploads: dict[_Upload, int] = {}
        """What the attempts on this node are storing, each with the id of its task."""
        self._open_batch: _Batch | None = None
        self._batch_permits = asyncio.Semaphore(MAX_CONCURRENT_BATCHES)
        self._write_count = 0
        self._cooldown_until_s: dict[str, float] = {}
        self._flights: dict[str, _Flight] = {}

    # --- storing --------------------------------------------------------------------------------------------------

    async def store(self, contents: Iterable[bytes]) -> tuple[list[BlobRef], tuple[str, ...]]:
        """Store blobs. Return their references, in the same order, and the holders. Raises like ``replicate``."""
        blobs = [await self.local.ingest(data) for data in contents]
        return [blob.ref for blob in blobs], await self.replicate(blobs)

    async def put(self, data: bytes, task_id: int) -> BlobRef:
        """Store a blob of a task's running attempt, and add it to the directory.

        Raises:
            RaftdError: too few voters could be reached, or there is no leader. It is safe to try again.
        """
        return await self._publish(await self.local.ingest(data), task_id)

    async def put_file(self, path: Path, task_id: int) -> BlobRef:
        """Store a file in the same way. Also raises ``OSError`` if it cannot be read, or is not a regular file."""
        # A device or a pipe might never end.
        if not stat.S_ISREG(mode := (await asyncio.to_thread(path.stat)).st_mode):
            raise OSError(errno.EINVAL, f"it is not a regular file (mode {mode:o})", str(path))
        with await asyncio.to_thread(path.open, "rb") as file:
            size_bytes = os.fstat(file.fileno()).st_size
            blob = await self.local.receive(_read_frames(file, size_bytes), None, size_bytes)
        return await self._publish(blob, task_id)

    async def _publish(self, blob: Blob, task_id: int) -> BlobRef:
        """Take the three steps."""
        upload = _Upload(blob.ref.size_bytes)
        self._uploads[upload] = task_id
        try:
            await self._record_holders(blob.ref, (), task_id)
            await self._record_holders(blob.ref, await self.replicate([blob], upload.sent_bytes), task_id)
        finally:
            del self._uploads[upload]
            if self._drop is None:
                await self.local.unpin(blob)
        return blob.ref

    def upload_progress(self, task_id: int) -> tuple[int, int]:
        """Return how many bytes of what a task is storing were sent to a majority, and how many there are in all."""
        quorum = quorum_size(self.directory.voters())
        uploads = [upload for upload, owner in self._uploads.items() if owner == task_id]
        sent = [sorted(upload.sent_bytes.values()) for upload in uploads]
        total = sum(upload.size_bytes for upload in uploads)
        return sum(sizes[-quorum] for sizes in sent if len(sizes) >= quorum), total

    async def replicate(
        self, blobs: Sequence[Blob], sent_bytes: Counter[str] | None = None
    ) -> tuple[str, ...]:
        """Store blobs on a majority of the voters. Return the names of the nodes that have all of them.

        While some small blobs are being stored, further ones collect in a batch. So everything that arrives within a
        few milliseconds shares one call to each holder, and one fsync.

        Args:
            sent_bytes: counts how much of a large blob was sent to each node.

        Raises:
            NotEnoughReplicas: too few voters have stored them. It is safe to try again.
            DiskFull: the disks of too many voters are full.
        """
        if not all(is_small(blob.ref) for blob in blobs):
            # In a batch, a large blob would delay the small ones, and could not be cancelled.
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
            batch.write.share()
        batch.blobs += blobs
        batch.size_bytes += sum(blob.ref.size_bytes for blob in blobs)
        if batch.size_bytes >= GROUP_BYTES:
            self._open_batch = None
        return await asyncio.shield(batch.write.task)

    async def _store_batch(self, batch: _Batch) -> tuple[str, ...]:
        async with self._batch_permits:
            if self._open_batch is batch:
                self._open_batch = None
            return await self._push_quorum(batch.blobs, Counter(), self._timeouts.hedge_s)

    async def _push_quorum(
        self, blobs: Sequence[Blob], sent_bytes: Counter[str], stall_s: float
    ) -> tuple[str, ...]:
        push = partial(self._push, blobs, sent_bytes)
        return await self._write_quorum([blob.ref for blob in blobs], push, sent_bytes, stall_s)

    async def replicate_existing(self, ref: BlobRef) -> tuple[str, ...]:
        """Let a majority of the voters hold a blob that the cluster seems to have, so that a client need not send it.

        Return the holders; none if the client must send it.
        """
        record = self.directory.record(ref.digest) or BlobRecord(ref, ())
        if record.ref != ref or not (record.holders or self.local.stat(ref.digest)):
            return ()

        async def hold(name: str) -> None:
            if failures := await self.hold_on(name, [record]):
                raise BlobNotFound(failures[ref.digest])

        try:
            return await self._write_quorum([ref], hold, Counter(), self._timeouts.stall_s, record.holders)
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
            next_voters = voters  # otherwise each store would wait for a node that is down
        candidates = self._rank_nodes(list(dict.fromkeys((*voters, *next_voters))), preferred)
        write = QuorumWrite(store, partial(self.renew_on, refs=refs), candidates, sent_bytes, self._timeouts)
        with self.local.protect(refs):
            holders = await write.run(voters, next_voters, stall_s)
        until_s = asyncio.get_running_loop().time() + STALL_COOLDOWN_S
        self._cooldown_until_s.update(dict.fromkeys(write.stalled, until_s))
        if has_majority(holders, voters):
            return tuple(sorted(holders))
        if write.full and not has_majority(set(voters) - write.full, voters):
            raise DiskFull(f"too many disks are full: {', '.join(sorted(write.full))}", try_=DISK_FULL_HINT)
        counted = tuple(sorted(holders.intersection(voters)))
        raise NotEnoughReplicas(refs[0].digest, quorum_size(voters), counted, write.failures)

    def _is_healthy(self, name: str) -> bool:
        """Return whether a node will probably answer."""
        in_cooldown = self._cooldown_until_s.get(name, 0.0) > asyncio.get_running_loop().time()
        return name == self._name or (self.directory.is_up(name) and not in_cooldown)

    def _rank_nodes(self, names: Sequence[str], preferred: Collection[str]) -> list[str]:
        """Sort nodes for a round. Among equally good ones, each round begins with another."""
        self._write_count += 1
        first = self._write_count % max(len(names), 1)
        return sorted(
            (*names[first:], *names[:first]),
            key=lambda name: (not self._is_healthy(name), name not in preferred, name != self._name),
        )

    async def _push(self, blobs: Sequence[Blob], sent_bytes: Counter[str], name: str) -> None:
        async def counted(chunks: AsyncIterator[Chunk]) -> AsyncGenerator[Chunk, None]:
            async for chunk in chunks:
                yield chunk
                sent_bytes[name] += sum(map(len, chunk.values()))

        for group in split_groups(blobs):
            if name == self._name:
                await self.local.pin(group)
            else:
                async with (
                    aclosing(self.local.send(group, name)) as chunks,
                    aclosing(counted(chunks)) as sent,
                ):
                    await self._peers.push(name, [blob.ref for blob in group], sent)
            record_progress()
        sent_bytes[name] = sum(blob.ref.size_bytes for blob in blobs)

    async def renew_on(self, name: str, refs: Sequence[BlobRef]) -> None:
        """Let a member keep its new copies for another while. Raises ``BlobNotFound``, ``Unavailable``."""
        for first in range(0, len(refs), GROUP_COUNT):
            if name == self._name:
                await self.local.renew(refs[first : first + GROUP_COUNT])
            else:
                await self._peers.renew(name, refs[first : first + GROUP_COUNT], 2 * self._timeouts.renew_s)

    # --- verifying and repairing ----------------------------------------------------------------------------------

    async def hold(self, group: Sequence[BlobRecord]) -> dict[str, str]:
        """Verify this member's copies of a group of blobs, fetch those that it lacks, and pin all of them.

        If it is recorded as the holder of a blob and cannot get a copy, it takes itself off the holders.

        Returns:
            By digest, why this has failed.
        """
        # A member that is not a holder often has a good copy, because a task has read the blob there.
        others = list(filter(self.directory.is_up, self.directory.members()))
        missing = {record.ref: replace(record, holders=(*record.holders, *others)) for record in group}
        try:
            for ref in await self.local.pin_intact(list(missing)):
                del missing[ref]
            errors = await self._fetch_and_pin(list(missing.values()))
        except RaftdError as error:
            errors = dict.fromkeys(missing, error)
        errors |= {ref: BlobUnreadable(ref.digest) for ref in errors if self.local.is_unreadable(ref.digest)}
        recorded = (rec.ref.digest for rec in group if rec.ref in errors and self._name in rec.holders)
        if (lost := [digest for digest in recorded if self.local.stat(digest) is None]) and self._drop:
            log.warning(
                "lost %d blob replicas and failed to refetch them: %s",
                len(lost),
                next(iter(errors.values())),
            )
            with suppress(RaftdError):  # there is no leader; the next cleanup tries again
                await self._drop(lost)
        return {ref.digest: error.message for ref, error in errors.items()}

    async def _fetch_and_pin(self, group: Sequence[BlobRecord]) -> dict[BlobRef, RaftdError]:
        if group and not is_small(ref := group[0].ref):
            await self._single_flight(ref.digest, partial(self._fetch_replica, group[0]))
            await self.local.pin([Blob(ref, None)])
            return {}
        blobs, errors = await self._pull(group)
        await self.local.write(blobs)
        # Read them back, as ``pin`` does for a file. Otherwise a disk that can only write would stay a holder.
        readable = {ref for ref, _ in await self.local.load(ref.digest for ref, _ in blobs)}
        return errors | {ref: BlobUnreadable(ref.digest) for ref, _ in blobs if ref not in readable}

    async def hold_on(self, name: str, group: Sequence[BlobRecord]) -> dict[str, str]:
        """Call ``hold`` on any member. Raises ``RaftdError`` if it does not answer, or makes no progress."""
        timeout_s = 2 * self._timeouts.timeout_s  # the member may itself wait for a holder that has stalled
        try:
            return await with_stall_timeout(
                self.hold(group) if name == self._name else self._peers.hold(name, group), timeout_s
            )
        except TimeoutError:
            raise PeerUnreachable(f"{name} made no progress for {timeout_s:g} s") from None

    async def unreachable_members(self) -> dict[str, str]:
        """Ask all other members. Return the error for each that does not answer, by name."""
        errors = {}

        async def probe(name: str) -> None:
            timeout_s = self._timeouts.stall_s if self.directory.is_up(name) else self._timeouts.hedge_s
            try:
                await self._peers.renew(name, (), timeout_s)
            except RaftdError as error:
                errors[name] = f"{name} does not answer ({error.message})"

        await asyncio.gather(*(probe(name) for name in self.directory.members() if name != self._name))
        return errors

    # --- reading many blobs ---------------------------------------------------------------------------------------

    async def read(self, digests: Collection[str]) -> dict[str, bytes]:
        """Return the bytes of small blobs, by digest. Leave out what cannot be read now."""
        blobs = await self.local.load(digests)
        missing = set(digests).difference(blob.ref.digest for blob in blobs)
        for group in split_groups(filter(None, map(self.directory.record, sorted(missing)))):
            blobs += (await self._pull(group))[0]
        return {ref.digest: data for ref, data in blobs if data is not None}

    async def open_group(self, group: Sequence[BlobRecord]) -> list[BlobReader]:
        """Open a group of blobs, even if the directory no longer lists them. Leave out what cannot be read now.

        Raises:
            DiskFull: this node has no space for its copy of a large blob.
        """
        # The holders may have changed since the caller got these records.
        group = [self.directory.record(record.ref.digest) or record for record in group]
        with suppress(BlobNotFound):  # the file on this node was damaged, and counts as missing now
            return [await self.local.open(blob) for blob in (await self._load(group))[0]]
        return [await self.local.open(blob) for blob in (await self._pull(group))[0]]

    async def _load(self, group: Sequence[BlobRecord]) -> tuple[list[Blob], dict[BlobRef, RaftdError]]:
        """Like ``_pull``, but look on this node first."""
        local = await self.local.load(record.ref.digest for record in group)
        refs = {blob.ref for blob in local}
        pulled, errors = await self._pull([record for record in group if record.ref not in refs])
        return local + pulled, errors

    async def _pull(self, group: Sequence[BlobRecord]) -> tuple[list[Blob], dict[BlobRef, RaftdError]]:
        """Get a group of blobs from their other holders. Return those that have arrived, and why the others have not.

        Raises:
            DiskFull: this node has no space for a large blob. Another holder would not help.
        """
        blobs: list[Blob] = []
        missing: dict[BlobRef, dict[str, RaftdError]] = {record.ref: {} for record in group}
        holders = dict.fromkeys(name for record in group for name in record.holders if name != self._name)
        names = sorted(holders, key=lambda name: not self._is_healthy(name))
        for name in names:
            records = [record for record in group if record.ref in missing and name in record.holders]
            if not records:
                continue
            failure: RaftdError = BlobNotFound("it has no copy")
            try:
                # If the connection of this node is slow, all holders seem to stall. So the last one gets more time.
                timeout_s = self._timeouts.timeout_s if name == names[-1] else self._timeouts.stall_s
                blobs += await self._pull_from(name, records, timeout_s)
            except DiskFull:
                raise
            except (BlobNotFound, ContentMismatch, Unavailable) as error:
                log.info("failed to fetch %d blobs from %s: %s", len(records), name, error)
                failure = error
            for record in records:
                missing[record.ref][name] = failure
            for blob in blobs:
                missing.pop(blob.ref, None)
        return blobs, {ref: _fetch_error(ref, failures) for ref, failures in missing.items()}

    async def _pull_from(self, name: str, group: Sequence[BlobRecord], timeout_s: float) -> list[Blob]:
        """Raises ``PeerUnreachable`` if the other node stops sending, and ``BlobNotFound``."""

        async def pulled() -> AsyncGenerator[Chunk, None]:
            try:
                async with aclosing(self._peers.pull(name, [rec.ref.digest for rec in group])) as chunks:
                    async for chunk in chunks:
                        yield chunk
            except RaftdError as error:
                # If the disk of that node has failed, for example, another holder can still send the blobs.
                raise (PeerUnreachable if error.retryable else BlobNotFound)(error.message) from error

        async def receive() -> list[Blob]:
            async with aclosing(pulled()) as chunks:
                return await self.local.receive_group(chunks, pinned=self._name in group[0].holders)

        try:
            return await with_stall_timeout(receive(), timeout_s)
        except TimeoutError:
            raise PeerUnreachable(f"{name} sent nothing for {timeout_s:.3g} s") from None

    # --- keeping one blob on this node ----------------------------------------------------------------------------

    async def fetch(self, digest: str) -> Path:
        """Return the path of a copy on this node that was just verified. Raises like ``ensure``."""
        return await self._ensure_verified(digest, self.local.path)

    async def open(self, digest: str) -> BlobReader:
        """Open a copy on this node that was just verified. Raises like ``ensure``."""
        return await self._ensure_verified(digest, self._open_local)

    async def _open_local(self, digest: str) -> BlobReader:
        if not (blobs := await self.local.load([digest])):
            raise BlobNotFound(f"the copy of blob {digest[:12]} on this node is corrupt or unreadable")
        return await self.local.open(blobs[0])

    async def _ensure_verified(self, digest: str, verify: Callable[[str], Awaitable[T]]) -> T:
        await self.ensure(digest)
        try:
            return await verify(digest)
        except BlobNotFound:
            # The copy on this node was damaged, and counts as missing now.
            await self.ensure(digest)
            return await verify(digest)

    async def ensure(self, digest: str) -> None:
        """Copy a blob to this node if it is not here. Concurrent calls for one blob share one transfer.

        Raises ``BlobNotFound`` if no node has the blob, ``PeerUnreachable`` if a node that may have it does not
        respond, ``BadDigest``, ``DiskFull``, ``StorageError``.
        """
        await self.local.retry_unreadable([digest])
        if self.local.stat(digest) is None:
            await self._single_flight(digest, partial(self._locate_and_fetch, digest))

    async def _single_flight(self, digest: str, transfer: Callable[[], Coroutine[None, None, None]]) -> None:
        """Wait for the transfer of a blob to this node. Start it unless another caller has done so."""
        flight = self._flights.get(digest)
        if flight is None:
            flight = self._flights[digest] = _Flight(MonitoredTask(transfer()))
            flight.transfer.task.add_done_callback(lambda _: self._remove_flight(digest, flight))
        else:
            flight.transfer.share()
        flight.waiter_count += 1
        try:
            await asyncio.shield(flight.transfer.task)
        finally:
            flight.waiter_count -= 1
            if not flight.waiter_count and not flight.transfer.task.done():
                # All requests for this blob were cancelled, so cancel the transfer. A later request starts a new one.
                self._remove_flight(digest, flight)
                flight.transfer.task.cancel()

    def _remove_flight(self, digest: str, flight: _Flight) -> None:
        if self._flights.get(digest) is flight:
            del self._flights[digest]

    async def _locate_and_fetch(self, digest: str) -> None:
        """Copy a blob from a node that has it.

        This node may not know the latest record of the blob: an attempt can start before this node has applied the
        entry that records its input. So ask the leader before raising ``BlobNotFound``.
        """
        if (cached := self.directory.record(digest)) is not None:
            with suppress(BlobNotFound):
                await self._fetch_replica(cached)
                return
        if (latest := await self.directory.latest_record(digest)) is None:
            raise BlobNotFound(f"there is no blob {digest[:12]} in this cluster")
        if not latest.holders:
            raise BlobNotFound(f"blob {digest[:12]} is lost: no member has a copy", try_=LOST_BLOB_HINT)
        await self._fetch_replica(latest)

    async def _fetch_replica(self, record: BlobRecord) -> None:
        blobs, errors = await self._pull([record])
        if errors:
            raise errors[record.ref]
        # If the record lists this node, the cluster relies on this node's replica, which was lost or damaged. So pin
        # the new copy: it must not be evicted like a cached one.
        await self.local.write(blobs, pinned=self._name in record.holders)


def _fetch_error(ref: BlobRef, failures: dict[str, RaftdError]) -> RaftdError:
    reasons = "; ".join(f"{name}: {error}" for name, error in failures.items()) or "no other node has a copy"
    kind = PeerUnreachable if any(error.retryable for error in failures.values()) else BlobNotFound
    return kind(f"blob {ref.digest[:12]} cannot be copied to this node ({reasons})", try_="raftctl doctor")


async def _read_frames(file: BinaryIO, size_bytes: int) -> AsyncIterator[bytes]:
    """Yield this many bytes of a file, even if the file grows meanwhile."""
    while size_bytes > 0 and (frame := await asyncio.to_thread(file.read, min(MAX_FRAME_BYTES, size_bytes))):
        yield frame
        size_bytes -= len(frame)
