"""The blobs of the whole cluster, as one node stores, reads and copies them. Members and workers do this alike.

The *directory* is the replicated list of all blobs and of the nodes that have a copy, the *holders*. Blobs travel
between nodes in groups, and a large blob is a group of one (``raftd.blobs.local``).

An attempt stores a blob in three steps:

1. The log records that the attempt needs the blob (``Task.stored``). From then on, no node deletes a copy of it until
   the attempt has ended. No time is involved: the node may be cut off or paused for any time after each step.
2. A majority of the voters writes the blob to disk.
3. The log records these holders. From then on, the leader replaces the copies of holders that leave the cluster.

All other callers skip the first step, so they must record the holders at once (``raftd.node.blob_cleanup``).
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import stat
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Sequence,
)
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Protocol, TypeAlias, TypeVar

from raftd.blobs.disk import FREE_SPACE
from raftd.blobs.local import GROUP_BYTES, Blob, Frames, LocalBlobs, Piece, in_groups, is_small
from raftd.blobs.ref import FRAME_BYTES, ContentMismatch, NotEnoughReplicas
from raftd.blobs.round import Round
from raftd.errors import BlobNotFound, DiskFull, InvalidArguments, PeerUnreachable, RaftdError, Unavailable
from raftd.scheduler.state.model import BlobRecord, BlobRef

log = logging.getLogger(__name__)

T = TypeVar("T")

STORE_TIMEOUT_S = 20.0
"""How long to try to store blobs. It must be much shorter than ``raftd.node.blob_cleanup.GRACE_S``."""

HEDGE_S = 1.0
"""If a node takes longer than this to store blobs, also send them to one more node. A paused node never answers."""

STALL_S = 5.0
"""If a holder sends nothing for this long, ask the next one."""

USUAL_BYTES_PER_S = 16_000_000
SLOWEST_BYTES_PER_S = 4_000_000
"""How fast a node verifies or stores a blob. The times above grow with the size of the largest blob."""

AVOIDED_S = 10.0
"""If a node did not store blobs in time, prefer other nodes for this long."""

BATCHES_AT_ONCE = 2
"""How many batches are stored at the same time: one can be on its way while another one is written."""


class PeerBlobs(Protocol):
    """The blobs on other nodes, by node name. Both methods raise ``RaftdError``."""

    async def push(self, node: str, pieces: AsyncIterator[Piece]) -> None:
        """Send a group to a node. Wait until that node has verified, pinned and synced it."""

    def pull(self, node: str, digests: Sequence[str]) -> AsyncGenerator[Piece, None]:
        """Yield those blobs of a group that a node has."""


class BlobDirectory(Protocol):
    """The directory, as this node knows it."""

    def record(self, digest: str) -> BlobRecord | None:
        """Return what this node knows about a blob; None if it does not know the blob. The leader may know more."""

    async def latest_record(self, digest: str) -> BlobRecord | None:
        """Return what the leader knows about a blob. Raises a retryable ``RaftdError`` if it does not answer."""

    def voters(self) -> Sequence[str]:
        """Return the names of the voters."""

    def is_up(self, node: str) -> bool:
        """Return whether a node can probably be reached. Such nodes are tried first."""


Enter: TypeAlias = Callable[[BlobRef, Sequence[str], int], Awaitable[None]]
"""Records in the log which nodes have a blob, or that the running attempt of the task with this id will store it.

After a ``RaftdError`` it is not known whether this has happened. It is safe to try again.
"""


@dataclass(slots=True)
class _Batch:
    """Small blobs of several callers that are stored together."""

    storing: asyncio.Future[tuple[str, ...]] = field(init=False)
    blobs: list[Blob] = field(default_factory=list)
    size_bytes: int = 0


@dataclass(slots=True)
class _Flight:
    """The transfer of a blob to this node, which all callers that need the blob share."""

    task: asyncio.Task[None]
    waiter_count: int = 0


class Blobs:
    """Stores blobs on a majority of the voters, and reads them from any node that has them.

    Args:
        name: the name of this node.
        is_worker: a worker can disappear for good at any time. So it is never a holder, and may evict all its copies.
    """

    def __init__(
        self,
        name: str,
        local: LocalBlobs,
        peers: PeerBlobs,
        directory: BlobDirectory,
        enter: Enter,
        *,
        is_worker: bool = False,
        hedge_s: float = HEDGE_S,
        stall_s: float = STALL_S,
        timeout_s: float = STORE_TIMEOUT_S,
    ) -> None:
        self.local = local
        self.directory = directory
        self._name = name
        self._peers = peers
        self._enter = enter
        self._is_worker = is_worker
        self._hedge_s = hedge_s
        self._stall_s = stall_s
        self._timeout_s = timeout_s
        self._collecting: _Batch | None = None
        self._turns = asyncio.Semaphore(BATCHES_AT_ONCE)
        self._round_count = 0
        self._avoided_until_s: dict[str, float] = {}
        self._flights: dict[str, _Flight] = {}

    # --- storing --------------------------------------------------------------------------------------------------

    async def store(self, many: Iterable[bytes]) -> tuple[list[BlobRef], tuple[str, ...]]:
        """Store blobs. Return their references, in the same order, and the holders. Raises like ``replicate``."""
        blobs = [await self.local.take(data) for data in many]
        return [blob.ref for blob in blobs], await self.replicate(blobs)

    async def put(self, data: bytes, task_id: int) -> BlobRef:
        """Store a blob of a task's running attempt, and add it to the directory.

        Raises:
            RaftdError: too few voters could be reached, or there is no leader. It is safe to try again.
        """
        return await self._publish(await self.local.take(data), task_id)

    async def put_file(self, path: Path, task_id: int) -> BlobRef:
        """Store a file in the same way. Also raises ``OSError`` if it cannot be read, or is not a regular file."""
        # A device or a pipe might never end.
        if not stat.S_ISREG(mode := (await asyncio.to_thread(path.stat)).st_mode):
            raise OSError(errno.EINVAL, f"it is not a regular file (mode {mode:o})", str(path))
        with await asyncio.to_thread(path.open, "rb") as file:
            size_bytes = os.fstat(file.fileno()).st_size
            blob = await self.local.receive(_frames(file, size_bytes), None, size_bytes)
        return await self._publish(blob, task_id)

    async def _publish(self, blob: Blob, task_id: int) -> BlobRef:
        """Take the three steps."""
        try:
            await self._enter(blob.ref, (), task_id)
            await self._enter(blob.ref, await self.replicate([blob]), task_id)
        finally:
            if self._is_worker:
                await self.local.unpin(blob)
        return blob.ref

    async def replicate(self, blobs: Sequence[Blob], replicas: int = 0, wait_s: float = 0) -> tuple[str, ...]:
        """Store blobs on this many voters, or on a majority. Return the names of those that have all of them.

        While some small blobs are being stored, further ones collect in a batch. So everything that arrives within a
        few milliseconds shares one call to each holder, and one fsync.

        Args:
            wait_s: how long the caller can wait for a large blob, if this is longer than usual.

        Raises:
            NotEnoughReplicas: too few voters have stored them. It is safe to try again.
            DiskFull: the disks of too many voters are full.
            InvalidArguments: there are not this many voters.
        """
        if not all(is_small(blob.ref) for blob in blobs):
            # In a batch, a large blob would delay the small ones, and could not be cancelled.
            return await self._on_voters(blobs, replicas, wait_s)
        if replicas:
            return await self._on_voters(blobs, replicas)
        batch = self._collecting
        if batch is None:
            batch = self._collecting = _Batch()
            batch.storing = asyncio.ensure_future(self._store_batch(batch))
            # Retrieve the exception, so that asyncio does not log it if all callers were cancelled.
            batch.storing.add_done_callback(lambda done: done.cancelled() or done.exception())
        batch.blobs += blobs
        batch.size_bytes += sum(blob.ref.size_bytes for blob in blobs)
        if batch.size_bytes >= GROUP_BYTES:
            self._collecting = None
        return await asyncio.shield(batch.storing)

    async def _store_batch(self, batch: _Batch) -> tuple[str, ...]:
        async with self._turns:
            if self._collecting is batch:
                self._collecting = None
            return await self._on_voters(batch.blobs)

    async def _on_voters(
        self, blobs: Sequence[Blob], replicas: int = 0, wait_s: float = 0
    ) -> tuple[str, ...]:
        voters = self.directory.voters()
        if replicas > len(voters):
            raise InvalidArguments(f"{replicas} replicas cannot be made on {len(voters)} nodes")
        holders, error = await self._spread(blobs, voters, replicas or len(voters) // 2 + 1, (), wait_s)
        if error is not None:
            raise error
        return holders

    async def copy(
        self, group: Sequence[BlobRecord], nodes: Sequence[str], replicas: int
    ) -> list[tuple[BlobRecord, RaftdError | None]]:
        """Copy a group of blobs that have the same holders, until ``replicas`` of these nodes have them.

        Returns:
            For each blob, its record with those of the nodes that have it now, and the error if they are too few.
        """
        known = tuple(name for name in group[0].holders if name in nodes)
        # Other nodes get the blobs from this node, so this node needs them first.
        blobs, errors = await self._load(group)
        holders, error = await self._spread(blobs, nodes, replicas, known) if blobs else (known, None)
        return [(BlobRecord(blob.ref, holders), error) for blob in blobs] + [
            (BlobRecord(ref, known), error) for ref, error in errors.items()
        ]

    async def _spread(
        self,
        blobs: Sequence[Blob],
        nodes: Sequence[str],
        replicas: int,
        known: Collection[str],
        wait_s: float = 0,
    ) -> tuple[tuple[str, ...], RaftdError | None]:
        """Send blobs to some of these nodes. Return those that have them, and the error if they are too few."""
        waiting = self._in_order([name for name in nodes if name not in known])
        transfers = Round(lambda name: self._push(name, blobs), replicas, known, waiting)
        size_bytes = max(blob.ref.size_bytes for blob in blobs)
        await transfers.run(
            self._hedge_s + size_bytes / USUAL_BYTES_PER_S,
            max(self._timeout_s, wait_s) + size_bytes / SLOWEST_BYTES_PER_S,
        )
        avoided_until_s = asyncio.get_running_loop().time() + AVOIDED_S
        self._avoided_until_s.update(dict.fromkeys(transfers.late, avoided_until_s))
        holders = tuple(sorted(transfers.holders))
        if transfers.has_enough:
            return holders, None
        if transfers.full and len(nodes) - len(transfers.full) < replicas:
            names = ", ".join(sorted(transfers.full))
            return holders, DiskFull(f"too many disks are full: {names}", try_=FREE_SPACE)
        return holders, NotEnoughReplicas(blobs[0].ref.digest, replicas, holders, transfers.failures)

    def _in_order(self, names: Sequence[str]) -> list[str]:
        """Sort nodes: this one, then those that will probably answer. Each round begins with another of them."""
        self._round_count += 1
        now_s = asyncio.get_running_loop().time()
        first = self._round_count % max(len(names), 1)
        return sorted(
            (*names[first:], *names[:first]),
            key=lambda name: (
                name != self._name,
                self._avoided_until_s.get(name, 0.0) > now_s,
                not self.directory.is_up(name),
            ),
        )

    async def _push(self, name: str, blobs: Sequence[Blob]) -> None:
        for group in in_groups(blobs):
            if name == self._name:
                await self.local.pin(group)
            else:
                async with aclosing(self.local.send(group)) as pieces:
                    await self._peers.push(name, pieces)

    # --- reading many blobs ---------------------------------------------------------------------------------------

    async def read(self, digests: Collection[str]) -> dict[str, bytes]:
        """Return the bytes of small blobs, by digest. Leave out what cannot be read now."""
        blobs = await self.local.load(digests)
        missing = set(digests).difference(blob.ref.digest for blob in blobs)
        for group in in_groups(filter(None, map(self.directory.record, sorted(missing)))):
            blobs += (await self._pull(group))[0]
        return {ref.digest: data for ref, data in blobs if data is not None}

    async def open_group(self, group: Sequence[BlobRecord]) -> list[Frames]:
        """Open a group of blobs, even if the directory no longer lists them. Leave out what cannot be read now.

        Raises:
            DiskFull: this node has no space for its copy of a large blob.
        """
        # The holders may have changed since the caller got these records.
        group = [self.directory.record(record.ref.digest) or record for record in group]
        with suppress(BlobNotFound):  # the file on this node was damaged, and counts as missing now
            return [await self.local.open(blob) for blob in (await self._load(group))[0]]
        return [await self.local.open(blob) for blob in (await self._pull(group))[0]]

    async def restore(self, group: Sequence[BlobRecord]) -> None:
        """Copy a group of blobs to this node, which has lost them. Those that no holder can send now stay missing."""
        await self.local.write((await self._pull(group))[0])

    async def _load(self, group: Sequence[BlobRecord]) -> tuple[list[Blob], dict[BlobRef, RaftdError]]:
        """Like ``_pull``, but look on this node first."""
        here = await self.local.load(record.ref.digest for record in group)
        refs = {blob.ref for blob in here}
        pulled, errors = await self._pull([record for record in group if record.ref not in refs])
        return here + pulled, errors

    async def _pull(self, group: Sequence[BlobRecord]) -> tuple[list[Blob], dict[BlobRef, RaftdError]]:
        """Get a group of blobs from their other holders. Return those that have arrived, and why the others have not.

        Raises:
            DiskFull: this node has no space for a large blob. Another holder would not help.
        """
        blobs: list[Blob] = []
        missing: dict[BlobRef, dict[str, RaftdError]] = {record.ref: {} for record in group}
        names = sorted({name for record in group for name in record.holders} - {self._name})
        for name in sorted(names, key=lambda name: not self.directory.is_up(name)):
            wanted = [record for record in group if record.ref in missing and name in record.holders]
            if not wanted:
                continue
            failure: RaftdError = BlobNotFound("it has no copy")
            try:
                blobs += await self._pull_from(name, wanted)
            except DiskFull:
                raise
            except (BlobNotFound, ContentMismatch, Unavailable) as error:
                log.info("cannot read %d blobs from %s: %s", len(wanted), name, error)
                failure = error
            for record in wanted:
                missing[record.ref][name] = failure
            for blob in blobs:
                missing.pop(blob.ref, None)
        return blobs, {ref: _not_copied(ref, failures) for ref, failures in missing.items()}

    async def _pull_from(self, name: str, group: Sequence[BlobRecord]) -> list[Blob]:
        async with aclosing(self._unstalled(name, group)) as pieces:
            return await self.local.receive_group(pieces, pinned=self._name in group[0].holders)

    async def _unstalled(self, name: str, group: Sequence[BlobRecord]) -> AsyncGenerator[Piece, None]:
        """Yield what another node sends. Raises ``PeerUnreachable`` if it stops sending, and ``BlobNotFound``."""
        # The other node verifies a file before it sends the first frame.
        limit_s = self._stall_s + group[0].ref.size_bytes / USUAL_BYTES_PER_S
        async with aclosing(self._peers.pull(name, [record.ref.digest for record in group])) as pieces:
            while True:
                try:
                    async with asyncio.timeout(limit_s):
                        piece = await anext(pieces)
                except StopAsyncIteration:
                    return
                except TimeoutError:
                    raise PeerUnreachable(f"{name} sent nothing for {limit_s:.3g} s") from None
                except RaftdError as error:
                    # If the disk of that node has failed, for example, another holder can still send the blobs.
                    raise (PeerUnreachable if error.retryable else BlobNotFound)(error.message) from error
                yield piece
                limit_s = self._stall_s

    # --- keeping one blob on this node ----------------------------------------------------------------------------

    async def fetch(self, digest: str) -> Path:
        """Return the path of a copy on this node that was just verified. Raises like ``ensure``."""
        return await self._intact(digest, self.local.path)

    async def open(self, digest: str) -> Frames:
        """Open a copy on this node that was just verified. Raises like ``ensure``."""
        return await self._intact(digest, self._open_here)

    async def _open_here(self, digest: str) -> Frames:
        if not (blobs := await self.local.load([digest])):
            raise BlobNotFound(f"the copy of blob {digest[:12]} on this node was damaged")
        return await self.local.open(blobs[0])

    async def _intact(self, digest: str, verify: Callable[[str], Awaitable[T]]) -> T:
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
        if self.local.stat(digest) is not None:
            return
        flight = self._flights.get(digest)
        if flight is None:
            flight = self._flights[digest] = _Flight(asyncio.create_task(self._find(digest)))
            flight.task.add_done_callback(lambda _: self._forget(digest, flight))
        flight.waiter_count += 1
        try:
            await asyncio.shield(flight.task)
        finally:
            flight.waiter_count -= 1
            if not flight.waiter_count and not flight.task.done():
                # All requests for this blob were cancelled, so cancel the transfer. A later request starts a new one.
                self._forget(digest, flight)
                flight.task.cancel()

    def _forget(self, digest: str, flight: _Flight) -> None:
        if self._flights.get(digest) is flight:
            del self._flights[digest]

    async def _find(self, digest: str) -> None:
        """Copy a blob from a node that has it.

        This node may not know the latest record of the blob: an attempt can start before this node has applied the
        entry that records its input. So ask the leader before raising ``BlobNotFound``.
        """
        if (known := self.directory.record(digest)) is not None:
            with suppress(BlobNotFound):
                await self._keep(known)
                return
        if (latest := await self.directory.latest_record(digest)) is None:
            raise BlobNotFound(f"there is no blob {digest[:12]} in this cluster")
        await self._keep(latest)

    async def _keep(self, record: BlobRecord) -> None:
        blobs, errors = await self._pull([record])
        if errors:
            raise errors[record.ref]
        # If the record lists this node, the cluster relies on this node's replica, which was lost or damaged. So pin
        # the new copy: it must not be evicted like a cached one.
        await self.local.write(blobs, pinned=self._name in record.holders)


def _not_copied(ref: BlobRef, failures: dict[str, RaftdError]) -> RaftdError:
    why = "; ".join(f"{name}: {error}" for name, error in failures.items()) or "no other node has a copy"
    kind = PeerUnreachable if any(error.retryable for error in failures.values()) else BlobNotFound
    return kind(f"blob {ref.digest[:12]} cannot be copied to this node ({why})")


async def _frames(file: BinaryIO, size_bytes: int) -> AsyncIterator[bytes]:
    """Yield this many bytes of a file, even if the file grows meanwhile."""
    while size_bytes > 0 and (frame := await asyncio.to_thread(file.read, min(FRAME_BYTES, size_bytes))):
        yield frame
        size_bytes -= len(frame)
