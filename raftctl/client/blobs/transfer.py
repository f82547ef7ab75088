"""Uploads and downloads of blobs.

A downloaded blob is checked against its digest before the caller gets it. If a connection breaks, another node is
asked.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from math import inf
from typing import BinaryIO

from grpc import aio

from raftctl.client import errors
from raftctl.client.models import BlobRef
from raftctl.client.routing.router import Router
from raftctl.client.routing.tries import Tries
from raftd.base.digests import Hash
from raftd.pb import blobs_pb2 as pb

FRAME_BYTES = 256 * 1024
SLOWEST_BYTES_PER_S = 64 * 1024
"""The lowest speed of a connection. An upload over a slower connection fails, even if it makes progress."""
BUFFERED_BYTES = 4 * 1024 * 1024
"""How much of a blob gRPC and the system may buffer. While these bytes are sent, the client sees no progress."""
STORED_BYTES_PER_S = 4 * 1024 * 1024
"""The lowest speed at which a node checks and replicates a blob. While it does this, the client sees no progress."""


class Transfers:
    """Transfers blobs. The time limits depend on the progress, not on the size of a blob.

    Args:
        router: finds the nodes.
        on_moved: called for each piece of a blob that is sent or received, because it shows that the node answers.
    """

    def __init__(self, router: Router, on_moved: Callable[[], None]) -> None:
        self._router = router
        self._on_moved = on_moved

    async def get(
        self, digest: str, file: BinaryIO, timeout_s: float, size_bytes: int = 0, most_bytes: float = inf
    ) -> None:
        """Write a blob to a file, from any node that has it.

        Args:
            digest: the BLAKE3 of the bytes, in hex.
            file: an empty file. It must be seekable: if a node is lost, the file is written again from the beginning.
            timeout_s: fail after this many seconds without progress.
            size_bytes: the size, if it is known. Nodes read the whole blob before they send the first byte, so a large
                one gets more time.
            most_bytes: give up if a node sends more than this.

        Raises:
            BlobNotFound: no node has the blob.
            BlobDamaged: every copy that nodes sent is damaged.
            Unavailable: no node answered in time.
        """
        tries = Tries(self._router, timeout_s)
        request = pb.GetBlobRequest(digest=digest)
        without: set[str] = set()  # the nodes that do not have the blob
        missing: errors.BlobNotFound | None = None
        member = ""  # the node that has sent `missing`
        while True:
            try:
                address = await self._next_member(tries)
                first_s = tries.left_s + size_bytes / STORED_BYTES_PER_S
                frames = self._router.download(address, lambda s: s.blobs.Get, request, timeout_s, first_s)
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
                    await self._router.refresh_members(member, tries.left_s)
                if missing is not None and without.issuperset(self._router.nodes.addresses):
                    raise missing from None
                await tries.failed(error)

    async def _write(
        self,
        frames: AsyncGenerator[pb.GetBlobResponse, None],
        file: BinaryIO,
        tries: Tries,
        most_bytes: float,
    ) -> str:
        """Replace the contents of the file by what a node sends. Return the digest; nothing if it is too much."""
        file.seek(0)
        file.truncate()
        hashed = Hash()
        async with contextlib.aclosing(frames):
            async for frame in frames:
                file.write(frame.data)
                if file.tell() > most_bytes:
                    return ""
                hashed.update(frame.data)
                self._on_moved()
                tries.progress(file.tell())
        return hashed.digest()

    async def put(self, ref: BlobRef, file: BinaryIO, replicas: int, timeout_s: float) -> None:
        """Store a file; return when it is durable on `replicas` nodes (0: a majority of the voters).

        Raises:
            PayloadTooLarge: the file is larger than the cluster's limit for one blob.
            Unavailable: not enough nodes have stored the file, and there was no progress for `timeout_s` seconds.
            DiskFull: no node has space for it.
        """
        header = pb.PutHeader(digest=ref.digest, size_bytes=ref.size_bytes, replicas=replicas)
        tries = Tries(self._router, timeout_s)
        full: set[str] = set()  # the nodes that have no space for the blob
        while True:
            try:
                return await self._put_to(await self._next_member(tries), header, file, tries, timeout_s)
            except errors.Unavailable as error:
                if isinstance(error, errors.DiskFull):
                    full.add(tries.address)
                    if full.issuperset(self._router.nodes.addresses):
                        raise
                await tries.failed(error)

    async def _put_to(
        self, address: str, header: pb.PutHeader, file: BinaryIO, tries: Tries, timeout_s: float
    ) -> None:
        # The node stops replicating at this deadline, and can then say why there are too few copies.
        most_s = tries.left_s + header.size_bytes / SLOWEST_BYTES_PER_S
        call = self._router.stubs(address).blobs.Put(timeout=most_s, metadata=self._router.metadata)

        def extend(extra_s: float = 0.0) -> None:
            """Note the progress, and allow `timeout_s` seconds for the next, after the buffers have been sent."""
            self._on_moved()
            tries.progress(file.tell())
            buffered_s = min(file.tell(), BUFFERED_BYTES) / SLOWEST_BYTES_PER_S
            limit.reschedule(asyncio.get_running_loop().time() + timeout_s + buffered_s + extra_s)

        file.seek(0)
        try:
            with self._router.calling(address):
                async with asyncio.timeout(tries.left_s) as limit:
                    # These errors mean that the call has ended. Its result then has the reason.
                    with contextlib.suppress(asyncio.InvalidStateError, aio.InternalError):
                        await call.write(pb.PutRequest(header=header))
                        if (await call.initial_metadata()).get("raftd-accepted") is not None:
                            while data := file.read(FRAME_BYTES):
                                extend()
                                await call.write(pb.PutRequest(data=data))
                            extend(1.0 + header.size_bytes / STORED_BYTES_PER_S)
                            await call.done_writing()
                    await call
        finally:
            call.cancel()

    async def _next_member(self, tries: Tries) -> str:
        """Return the address of the next node, which has answered just now. A paused one would use up the timeout.

        Raises:
            NotLeader: it is a worker, and so has no blobs for others. The client now knows the leader.
            Unavailable: it does not answer.
        """
        address = await tries.next()
        info = await self._router.probe(address, min(tries.left_s, tries.probe_s))
        if info.role == "worker":
            raise errors.NotLeader(f"{info.name} is a worker, and only members answer calls about blobs")
        return address
