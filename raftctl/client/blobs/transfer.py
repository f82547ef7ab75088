"""Uploads and downloads of blobs.

A downloaded blob is checked against its digest before the caller gets it. If a connection breaks, another node is
asked.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from itertools import count
from math import inf
from typing import BinaryIO

from raftctl.client import errors
from raftctl.client.models import BlobRef
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.router import Router
from raftd.base.digests import Hash
from raftd.base.frame_size import MIN_FRAME_BYTES, AdaptiveFrameSize
from raftd.pb import blobs_pb2 as pb
from raftd.wire.stream import upload

DIRECT_READ_BYTES = 256 * 1024
"""For a larger blob, it is worth asking which nodes have it. Any other node would first fetch and store it."""
STAT_TIMEOUT_S = 1.0
"""How long to wait for the answer to this question."""
STALL_GRACE_S = 7.0
"""How much longer than its timeout an upload waits. If a voter stalls, the node needs this time to ask another."""


class Transfers:
    """Transfers blobs. The time limits depend on the progress, not on the size of a blob.

    Args:
        router: finds the nodes.
        on_progress: called for each piece of a blob that is sent or received, because it shows that the node answers.
    """

    def __init__(self, router: Router, on_progress: Callable[[], None]) -> None:
        self._router = router
        self._on_progress = on_progress
        self._frame_sizes: defaultdict[str, AdaptiveFrameSize] = defaultdict(AdaptiveFrameSize)

    async def get(
        self, digest: str, file: BinaryIO, timeout_s: float, size_bytes: int = 0, max_bytes: float = inf
    ) -> None:
        """Write a blob to a file, from any node that has it.

        Args:
            digest: the BLAKE3 of the bytes, in hex.
            file: an empty file. It must be seekable: if a node is lost, the file is written again from the beginning.
            timeout_s: fail after this many seconds without progress.
            size_bytes: the size, if it is known. A large blob is then read from one of its holders.
            max_bytes: give up if a node sends more than this.

        Raises:
            BlobNotFound: no node has the blob.
            BlobDamaged: every copy that nodes sent is damaged.
            Unavailable: no node answered in time.
        """
        avoid = await self._find_non_holders(digest, timeout_s) if size_bytes > DIRECT_READ_BYTES else None
        failover = Failover(self._router, timeout_s, avoid=avoid)
        request = pb.GetBlobRequest(digest=digest)
        non_holders: set[str] = set()  # the nodes that do not have the blob
        not_found: errors.BlobNotFound | None = None
        reporter = ""  # the node that has sent `not_found`
        while True:
            try:
                address = await self._next_member(failover)
                frames = self._router.download(
                    address, lambda s: s.blobs.Get, request, timeout_s, failover.remaining_s
                )
                if await self._write(frames, file, failover, max_bytes) == digest:
                    return
                name = self._router.nodes.name_of(address)
                raise errors.BlobDamaged(
                    f"{name} sent {file.tell()} bytes that do not match blob {digest[:12]}"
                )
            except (errors.Unavailable, errors.BlobNotFound, errors.BlobDamaged) as error:
                if file.tell() > max_bytes:
                    raise
                if isinstance(error, errors.BlobNotFound):
                    not_found, reporter = error, failover.address
                if isinstance(error, errors.BlobNotFound | errors.NotLeader):
                    non_holders.add(failover.address)
                elif not_found is not None:
                    # Forget the node that has failed if it was removed: it will never answer.
                    await self._router.refresh_members(reporter, failover.remaining_s)
                if not_found is not None and non_holders.issuperset(self._router.nodes.addresses):
                    raise not_found from None
                await failover.on_failure(error)

    async def _find_non_holders(self, digest: str, timeout_s: float) -> dict[str, int]:
        """Return the addresses of the nodes that are not holders of a blob, for `Failover`."""
        nodes, request = self._router.nodes, pb.StatBlobRequest(digest=digest)
        try:
            stat = await self._router.call(lambda s: s.blobs.Stat, request, min(timeout_s, STAT_TIMEOUT_S))
        except (errors.Unavailable, errors.BlobNotFound):  # a copy can be read without a leader, too
            return {}
        return dict.fromkeys(set(nodes.addresses).difference(map(nodes.address_of, stat.holders)), 1)

    async def _write(
        self,
        frames: AsyncGenerator[pb.GetBlobResponse, None],
        file: BinaryIO,
        failover: Failover,
        max_bytes: float,
    ) -> str:
        """Replace the contents of the file by what a node sends. Return the digest; nothing if it is too much."""
        file.seek(0)
        file.truncate()
        hasher, keepalive_count = Hash(), 0
        async with contextlib.aclosing(frames):
            async for frame in frames:
                file.write(data := frame.data)  # each access makes a copy
                if file.tell() > max_bytes:
                    return ""
                hasher.update(data)
                self._on_progress()
                keepalive_count += not data
                failover.progress(file.tell() + keepalive_count)
        return hasher.digest()

    async def put(self, ref: BlobRef, file: BinaryIO, timeout_s: float) -> None:
        """Store a file; return when it is durable on a majority of the voters. If they have it already, send nothing.

        Raises:
            PayloadTooLarge: the file is larger than the cluster's limit for one blob.
            Unavailable: not enough nodes have stored the file, and there was no progress for `timeout_s` seconds.
            DiskFull: no node has space for it.
        """
        header = pb.PutHeader(digest=ref.digest, size_bytes=ref.size_bytes)
        failover = Failover(self._router, timeout_s)
        full_nodes: set[str] = set()  # the nodes that have no space for the blob
        while True:
            try:
                return await self._put_to(
                    await self._next_member(failover), header, file, failover, timeout_s
                )
            except errors.Unavailable as error:
                if isinstance(error, errors.DiskFull):
                    full_nodes.add(failover.address)
                    if full_nodes.issuperset(self._router.nodes.addresses):
                        raise
                await failover.on_failure(error)

    async def _put_to(
        self, address: str, header: pb.PutHeader, file: BinaryIO, failover: Failover, timeout_s: float
    ) -> None:
        call = self._router.stubs(address).blobs.Put(metadata=self._router.metadata)
        frame_size, now_s, ack_counter = self._frame_sizes[address], asyncio.get_running_loop().time, count()

        async def frames() -> AsyncIterator[pb.PutRequest]:
            while data := file.read(frame_size.frame_bytes(now_s())):
                yield pb.PutRequest(data=data)
                frame_size.record(len(data), now_s())

        def on_ack() -> None:
            self._on_progress()
            failover.progress(file.tell() + next(ack_counter))
            if not timeout.expired():
                timeout.reschedule(now_s() + timeout_s + STALL_GRACE_S)

        file.seek(0)
        is_inline = header.size_bytes <= MIN_FRAME_BYTES
        request = pb.PutRequest(header=header, data=file.read(header.size_bytes) if is_inline else b"")
        with self._router.map_errors(address):
            async with asyncio.timeout(failover.remaining_s) as timeout:
                await upload(call, request, None if is_inline else frames(), on_ack)

    async def _next_member(self, failover: Failover) -> str:
        """Return the address of the next node, which has answered just now. A paused one would use up the timeout.

        Raises:
            NotLeader: it is a worker, and so has no blobs for others. The client now knows the leader.
            Unavailable: it does not answer.
        """
        address = await failover.next()
        info = await self._router.probe(address, min(failover.remaining_s, failover.probe_s))
        if info.role == "worker":
            raise errors.NotLeader(f"{info.name} is a worker, and only members answer calls about blobs")
        return address
