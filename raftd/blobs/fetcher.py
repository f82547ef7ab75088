"""Reads blobs from the local store, or from any location that responds."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from contextlib import AbstractContextManager, aclosing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

from raftd.base.stall_detection import MonitoredTask, with_stall_timeout
from raftd.blobs.local import Blob, BlobReader, Chunk, LocalBlobs, is_packable, is_small, split_groups
from raftd.blobs.peer_health import PeerHealth
from raftd.blobs.protocols import BlobDirectory, PeerBlobs
from raftd.blobs.quorum_write import TransferTimeouts
from raftd.blobs.ref import UNREADABLE_HINT, ContentMismatch, ReplicaUnreadable
from raftd.errors import (
    BlobNotFound,
    BlobUnreadable,
    DiskFull,
    PeerUnreachable,
    RaftdError,
    StorageError,
    Unavailable,
)
from raftd.scheduler.rules.blob_records import LOST_BLOB_HINT
from raftd.scheduler.state.model import BlobRecord
from raftd.spec.records import BlobRef

log = logging.getLogger(__name__)

T = TypeVar("T")


@dataclass(slots=True)
class _Flight:
    """An in-flight fetch, shared by all callers that need the blob."""

    transfer: MonitoredTask[None]
    waiter_count: int = 0


class BlobFetcher:
    """Fetches and verifies blobs, failing over between their locations.

    Args:
        node: this node's name.
    """

    def __init__(
        self,
        node: str,
        local: LocalBlobs,
        peers: PeerBlobs,
        directory: BlobDirectory,
        *,
        health: PeerHealth,
        timeouts: TransferTimeouts,
    ) -> None:
        self._node = node
        self._local = local
        self._peers = peers
        self._directory = directory
        self._health = health
        self._timeouts = timeouts
        self._flights: dict[str, _Flight] = {}

    # --- bulk reads -----------------------------------------------------------------------------------------------

    async def read(self, digests: Collection[str]) -> dict[str, bytes]:
        """Return the contents of packable blobs by digest, omitting any that are unavailable.

        Only small blobs are fetched from other nodes, because a stream waits for the result.
        """
        blobs = await self._local.load(digests)
        missing = set(digests).difference(blob.ref.digest for blob in blobs)
        records = map(self._directory.record, sorted(missing))
        for group in split_groups(record for record in records if record and is_small(record.ref)):
            blobs += (await self.pull(group))[0]
        return {ref.digest: data for ref, data in blobs if data is not None}

    async def open_group(self, group: Sequence[BlobRecord]) -> list[BlobReader]:
        """Open a group of blobs, even if the directory no longer lists them. Unavailable ones are omitted.

        Raises:
            DiskFull: this node has no space to cache a large blob.
            BlobUnreadable: this node cannot read a large blob that it has just cached.
        """
        # The caller's records may have stale locations.
        group = [self._directory.record(record.ref.digest) or record for record in group]
        with suppress(BlobNotFound, BlobUnreadable):  # the local file was bad, so fetch it again
            return [await self._local.open(blob) for blob in (await self._load(group))[0]]
        return [await self._local.open(blob) for blob in (await self.pull(group))[0]]

    async def _load(self, group: Sequence[BlobRecord]) -> tuple[list[Blob], dict[BlobRef, RaftdError]]:
        """Like ``pull``, but prefer local copies."""
        local = await self._local.load(record.ref.digest for record in group)
        refs = {blob.ref for blob in local}
        pulled, errors = await self.pull([record for record in group if record.ref not in refs])
        return local + pulled, errors

    async def pull(self, group: Sequence[BlobRecord]) -> tuple[list[Blob], dict[BlobRef, RaftdError]]:
        """Fetch a group from remote locations. Return the blobs received, and an error for each of the rest.

        Raises:
            DiskFull: this node has no space for a large blob, so trying another location would not help.
        """
        blobs: list[Blob] = []
        missing: dict[BlobRef, dict[str, RaftdError]] = {record.ref: {} for record in group}
        locations = dict.fromkeys(node for record in group for node in record.locations if node != self._node)
        nodes = sorted(locations, key=lambda node: not self._health.is_healthy(node))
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
            if record.ref in missing and self.has_replica(record):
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
            ref, pinned = group[0].ref, self._node in group[0].locations
            may_copy = self._local.passes_as_file(ref) and await self._confirm_replica(node, ref, timeout_s)
            if may_copy and await self._local.copy_from(node, ref, pinned=pinned):
                return [Blob(ref, None)]  # a large blob is alone in its group
            async with aclosing(pull_chunks()) as chunks:
                return await self._local.receive_group(chunks, pinned=pinned)

        try:
            return await with_stall_timeout(receive(), timeout_s)
        except TimeoutError:
            raise PeerUnreachable(f"{node} sent nothing for {timeout_s:.3g} s") from None

    async def _confirm_replica(self, node: str, ref: BlobRef, timeout_s: float) -> bool:
        """Ask a node whether it has a replica. Raises ``PeerUnreachable``."""
        try:
            await self._peers.renew(node, [ref], timeout_s)
        except RaftdError as error:
            if error.retryable:
                raise PeerUnreachable(error.message) from error
            return False  # the stream finds a cached copy, or reports the precise error
        return True

    def has_replica(self, record: BlobRecord) -> bool:
        """Return whether this node has a blob, readable or not. A replica may be in a pack that failed to load."""
        digest, may_be_packed = record.ref.digest, self._node in record.locations and is_packable(record.ref)
        return (may_be_packed and self._local.is_unreadable(digest)) or self._local.contains(digest)

    # --- fetching a single blob -----------------------------------------------------------------------------------

    async def fetch(self, digest: str) -> Path:
        """Return the path of a freshly verified local copy. Raises like ``ensure_local``."""
        return await self._ensure_verified(digest, self._local.path)

    def hold(self, digest: str) -> AbstractContextManager[None]:
        """See ``LocalBlobs.hold``."""
        return self._local.hold(digest)

    async def open(self, digest: str) -> BlobReader:
        """Open a freshly verified local copy. Raises like ``ensure_local``."""
        return await self._ensure_verified(digest, self._open_local)

    async def _open_local(self, digest: str) -> BlobReader:
        if not (blobs := await self._local.load([digest])):
            raise BlobNotFound(f"the local replica of blob {digest[:12]} is corrupt or unreadable")
        return await self._local.open(blobs[0])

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
        await self._local.retry_unreadable([digest])
        if self._local.stat(digest) is None:
            await self._single_flight(digest, partial(self._locate_and_fetch, digest))

    async def refetch(self, record: BlobRecord) -> None:
        """Fetch a blob from the record's locations, or join its in-flight transfer. Raises like ``ensure_local``."""
        await self._single_flight(record.ref.digest, partial(self._fetch_replica, record))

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
        if (cached := self._directory.record(digest)) is not None:
            with suppress(BlobNotFound):
                await self._fetch_replica(cached)
                return
        if (latest := await self._directory.latest_record(digest)) is None:
            raise BlobNotFound(f"blob {digest[:12]} not found")
        if not latest.locations:
            raise BlobNotFound(f"blob {digest[:12]} is lost: no member has a replica", hint=LOST_BLOB_HINT)
        await self._fetch_replica(latest)

    async def _fetch_replica(self, record: BlobRecord) -> None:
        blobs, errors = await self.pull([record])
        if errors:
            raise errors[record.ref]
        # If this node is a recorded location, the new copy replaces a lost or corrupt replica and must not be evicted.
        await self._local.write(blobs, pinned=self._node in record.locations)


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
