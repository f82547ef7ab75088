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

DIRECT_BYTES = 256 * 1024
"""For a larger blob, it is worth asking which nodes have it. Any other node would first fetch and store it."""
HOLDERS_S = 1.0
"""How long to wait for the answer to this question."""
STALL_S = 7.0
"""How much longer than its timeout an upload waits. If a voter stalls, the node needs this time to ask another."""


class Transfers:
    """Transfers blobs. The time limits depend on the progress, not on the size of a blob.

    Args:
        router: finds the nodes.
        on_moved: called for each piece of a blob that is sent or received, because it shows that the node answers.
    """

    def __init__(self, router: Router, on_moved: Callable[[], None]) -> None:
        self._router = router
        self._on_moved = on_moved
        self._paces: defaultdict[str, AdaptiveFrameSize] = defaultdict(AdaptiveFrameSize)

    async def get(
        self, digest: str, file: BinaryIO, timeout_s: float, size_bytes: int = 0, most_bytes: float = inf
    ) -> None:
        """Write a blob to a file, from any node that has it.

        Args:
            digest: the BLAKE3 of the bytes, in hex.
            file: an empty file. It must be seekable: if a node is lost, the file is written again from the beginning.
            timeout_s: fail after this many seconds without progress.
            size_bytes: the size, if it is known. A large blob is then read from one of its holders.
            most_bytes: give up if a node sends more than this.

        Raises:
            BlobNotFound: no node has the blob.
            BlobDamaged: every copy that nodes sent is damaged.
            Unavailable: no node answered in time.
        """
        avoid = await self._without_copy(digest, timeout_s) if size_bytes > DIRECT_BYTES else None
        tries = Failover(self._router, timeout_s, avoid=avoid)
        request = pb.GetBlobRequest(digest=digest)
        without: set[str] = set()  # the nodes that do not have the blob
        missing: errors.BlobNotFound | None = None
        member = ""  # the node that has sent `missing`
        while True:
            try:
                address = await self._next_member(tries)
                frames = self._router.download(
                    address, lambda s: s.blobs.Get, request, timeout_s, tries.remaining_s
                )
                if await self._write(frames, file, tries, most_bytes) == digest:
                    return
                name = self._router.nodes.name_of(address)
                raise errors.BlobDamaged(
                    f"{name} sent {file.tell()} bytes that do not match blob {digest[:12]}"
                )
            except (errors.Unavailable, errors.BlobNotFound, errors.BlobDamaged) as error:
                if file.tell() > most_bytes:
                    raise
                if isinstance(error, errors.BlobNotFound):
                    missing, member = error, tries.address
                if isinstance(error, errors.BlobNotFound | errors.NotLeader):
                    without.add(tries.address)
                elif missing is not None:
                    # Forget the node that has failed if it was removed: it will never answer.
                    await self._router.refresh_members(member, tries.remaining_s)
                if missing is not None and without.issuperset(self._router.nodes.addresses):
                    raise missing from None
                await tries.on_failure(error)

    async def _without_copy(self, digest: str, timeout_s: float) -> dict[str, int]:
        """Return the addresses of the nodes that are not holders of a blob, for `Failover`."""
        nodes, request = self._router.nodes, pb.StatBlobRequest(digest=digest)
        try:
            found = await self._router.call(lambda s: s.blobs.Stat, request, min(timeout_s, HOLDERS_S))
        except (errors.Unavailable, errors.BlobNotFound):  # a copy can be read without a leader, too
            return {}
        return dict.fromkeys(set(nodes.addresses).difference(map(nodes.address_of, found.holders)), 1)

    async def _write(
        self,
        frames: AsyncGenerator[pb.GetBlobResponse, None],
        file: BinaryIO,
        tries: Failover,
        most_bytes: float,
    ) -> str:
        """Replace the contents of the file by what a node sends. Return the digest; nothing if it is too much."""
        file.seek(0)
        file.truncate()
        hashed, report_count = Hash(), 0
        async with contextlib.aclosing(frames):
            async for frame in frames:
                file.write(data := frame.data)  # each access makes a copy
                if file.tell() > most_bytes:
                    return ""
                hashed.update(data)
                self._on_moved()
                report_count += not data
                tries.progress(file.tell() + report_count)
        return hashed.digest()

    async def put(self, ref: BlobRef, file: BinaryIO, timeout_s: float) -> None:
        """Store a file; return when it is durable on a majority of the voters. If they have it already, send nothing.

        Raises:
            PayloadTooLarge: the file is larger than the cluster's limit for one blob.
            Unavailable: not enough nodes have stored the file, and there was no progress for `timeout_s` seconds.
            DiskFull: no node has space for it.
        """
        header = pb.PutHeader(digest=ref.digest, size_bytes=ref.size_bytes)
        tries = Failover(self._router, timeout_s)
        full: set[str] = set()  # the nodes that have no space for the blob
        while True:
            try:
                return await self._put_to(await self._next_member(tries), header, file, tries, timeout_s)
            except errors.Unavailable as error:
                if isinstance(error, errors.DiskFull):
                    full.add(tries.address)
                    if full.issuperset(self._router.nodes.addresses):
                        raise
                await tries.on_failure(error)

    async def _put_to(
        self, address: str, header: pb.PutHeader, file: BinaryIO, tries: Failover, timeout_s: float
    ) -> None:
        call = self._router.stubs(address).blobs.Put(metadata=self._router.metadata)
        pace, now_s, answers = self._paces[address], asyncio.get_running_loop().time, count()

        async def frames() -> AsyncIterator[pb.PutRequest]:
            while data := file.read(pace.frame_bytes(now_s())):
                yield pb.PutRequest(data=data)
                pace.record(len(data), now_s())

        def on_answer() -> None:
            self._on_moved()
            tries.progress(file.tell() + next(answers))
            if not limit.expired():
                limit.reschedule(now_s() + timeout_s + STALL_S)

        file.seek(0)
        is_short = header.size_bytes <= MIN_FRAME_BYTES
        first = pb.PutRequest(header=header, data=file.read(header.size_bytes) if is_short else b"")
        with self._router.map_errors(address):
            async with asyncio.timeout(tries.remaining_s) as limit:
                await upload(call, first, None if is_short else frames(), on_answer)

    async def _next_member(self, tries: Failover) -> str:
        """Return the address of the next node, which has answered just now. A paused one would use up the timeout.

        Raises:
            NotLeader: it is a worker, and so has no blobs for others. The client now knows the leader.
            Unavailable: it does not answer.
        """
        address = await tries.next()
        info = await self._router.probe(address, min(tries.remaining_s, tries.probe_s))
        if info.role == "worker":
            raise errors.NotLeader(f"{info.name} is a worker, and only members answer calls about blobs")
        return address
