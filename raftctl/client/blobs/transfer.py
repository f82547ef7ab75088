"""Uploads and downloads of blobs.

A downloaded blob is checked against its digest before the caller gets it. If a connection breaks, another node is
asked.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import io
import re
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from typing import BinaryIO, TypeAlias

from grpc import aio

from raftctl.client import errors
from raftctl.client.models import BlobRef, BlobStat
from raftctl.client.routing.failures import more_useful
from raftctl.client.routing.router import RoundTimes, Router
from raftd.pb import blobs_pb2 as pb
from raftd.pb import scheduler_pb2

PutCall: TypeAlias = "aio.StreamUnaryCall[pb.PutRequest, pb.PutResponse]"

_DIGEST = re.compile(r"[0-9a-f]{64}")
LOOK = "raftctl blob list"  # shows whether a change of names or blobs took effect
FRAME_BYTES = 256 * 1024
SLOWEST_BYTES_PER_S = 64 * 1024
"""The lowest speed of a connection. An upload over a slower connection fails, even if it makes progress."""
BUFFERED_BYTES = 4 * 1024 * 1024
"""How much of a blob gRPC and the system may buffer. While these bytes are sent, the client sees no progress."""
STORED_BYTES_PER_S = 4 * 1024 * 1024
"""The lowest speed at which a node checks and replicates a blob. While it does this, the client sees no progress."""


class Pace:
    """The time limit for transferring a blob. It depends on the progress, not on the size of the blob.

    Args:
        timeout_s: the transfer fails after this many seconds without progress.
        on_moved: called for each piece of the blob that is sent or received, because each piece shows that the node
            answers.
    """

    def __init__(self, timeout_s: float, on_moved: Callable[[], None]) -> None:
        self._timeout_s = timeout_s
        self._on_moved = on_moved
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + timeout_s
        self._furthest_bytes = 0
        self._limit = asyncio.timeout(None)

    @property
    def remaining_s(self) -> float:
        """In how many seconds the transfer fails if there is no more progress."""
        return self._deadline - self._loop.time()

    def limit(self, silence_s: float) -> asyncio.Timeout:
        """Return the time limit of one try, as a context manager.

        Args:
            silence_s: extra seconds until the first progress, because the node may have to read a large blob.
        """
        self._limit = asyncio.timeout(self.remaining_s + silence_s)
        return self._limit

    def move(self, position_bytes: int, silence_s: float = 0.0) -> None:
        """Record progress, and extend the time limit.

        Args:
            position_bytes: how much of the blob the current try (see `limit`) has transferred.
            silence_s: seconds to add to the time limit, because the next progress may take this much longer.
        """
        self._on_moved()
        now_s = self._loop.time()
        # RuntimeError: the block with the time limit has ended, because the node refused the blob before all of it was
        # sent.
        with contextlib.suppress(RuntimeError):
            self._limit.reschedule(now_s + self._timeout_s + silence_s)
        # Bytes that are sent again after a node was lost do not count as progress: otherwise the client could retry
        # forever.
        if position_bytes > self._furthest_bytes:
            self._furthest_bytes = position_bytes
            self._deadline = now_s + self._timeout_s


class Transfers:
    """Transfers blobs.

    Args:
        router: finds the nodes.
        on_moved: called for each piece of a blob that is sent or received.
    """

    def __init__(self, router: Router, on_moved: Callable[[], None]) -> None:
        self._router = router
        self._on_moved = on_moved

    async def get(self, digest: str, file: BinaryIO, timeout_s: float, size_bytes: int = 0) -> None:
        """Write a blob to a file, from any node that has it.

        Args:
            digest: the SHA-256 of the bytes, in hex.
            file: an empty file. It must be seekable: if a node is lost, the file is written again from the beginning.
            timeout_s: fail after this many seconds without progress.
            size_bytes: the size, if it is known. Nodes read the whole blob before they send the first byte, so a large
                one gets more time.

        Raises:
            BlobNotFound: no node has the blob.
            BlobDamaged: every copy that nodes sent is damaged.
            Unavailable: no node answered in time.
        """
        pace = Pace(timeout_s, self._on_moved)
        times = RoundTimes()
        missing: errors.RaftdError | None = None
        answered = ""
        failure: errors.RaftdError | None = None
        while pace.remaining_s > 0:
            unsure = set(self._router.nodes.order())  # nodes that may have the blob
            for address in self._router.nodes.order():
                if pace.remaining_s <= 0:
                    break
                try:
                    async with pace.limit(size_bytes / STORED_BYTES_PER_S):
                        await self._router.reach_member(address, min(pace.remaining_s, times.probe_s))
                        await self._get_from(address, digest, file, pace)
                        return
                except TimeoutError:
                    self._router.nodes.note_silence(address)
                    failure = more_useful(failure, errors.NodeUnreachable(f"{address} sent no blob in time"))
                    break
                except errors.BlobNotFound as error:
                    missing = error
                    unsure.discard(address)
                    answered = address
                except errors.NotLeader as error:  # the node is a worker, and workers send no blobs
                    failure = more_useful(failure, error)
                    unsure.discard(address)
                except errors.RaftdError as error:
                    if not isinstance(error, errors.Unavailable) and not isinstance(
                        error, errors.BlobDamaged
                    ):
                        raise
                    failure = more_useful(failure, error)
            if missing is not None and unsure and pace.remaining_s > 0:
                # Forget nodes that were removed: they will never answer.
                await self._router.refresh_members(answered, pace.remaining_s)
            if missing is not None and unsure.isdisjoint(self._router.nodes.addresses):
                raise missing  # all nodes have answered, and none has the blob
            await times.pause(pace.remaining_s)
        raise failure or missing or errors.NodeUnreachable("no node answered in time")

    async def _get_from(self, address: str, digest: str, file: BinaryIO, pace: Pace) -> None:
        call = self._router.stubs(address).blobs.Get(
            pb.GetBlobRequest(digest=digest), metadata=self._router.metadata
        )
        file.seek(0)
        file.truncate()
        hashed, received_bytes = hashlib.sha256(), 0
        try:
            with self._router.calling(address):
                async for frame in call:
                    file.write(frame.data)
                    hashed.update(frame.data)
                    received_bytes += len(frame.data)
                    pace.move(received_bytes)
        except aio.AioRpcError as error:
            raise self._router._note_failure(address, error) from error
        finally:
            call.cancel()
        if hashed.hexdigest() != digest:
            raise errors.BlobDamaged(
                f"{self._router.nodes.name_of(address)} sent {received_bytes} bytes that do not match blob {digest[:12]}"
            )

    async def put(self, ref: BlobRef, file: BinaryIO, replicas: int, timeout_s: float) -> BlobRef:
        """Store a file; return when it is durable on `replicas` nodes (0: a majority of the voters).

        Nothing is sent if the cluster has these bytes already.

        Raises:
            PayloadTooLarge: the file is larger than the cluster's limit for one blob.
            Unavailable: not enough nodes have stored the file, and there was no progress for `timeout_s` seconds.
            DiskFull: no node has space for it.
        """
        if not replicas and ref.size_bytes >= FRAME_BYTES and await self.keep(ref, timeout_s):
            return ref
        pace = Pace(timeout_s, self._on_moved)
        times = RoundTimes()
        failure: errors.RaftdError | None = None
        while pace.remaining_s > 0:
            without_space = set()
            for address in self._router.nodes.order():
                if pace.remaining_s <= 0:
                    break
                try:
                    await self._router.reach_member(address, min(pace.remaining_s, times.probe_s))
                    return await self._put_to(address, ref, file, replicas, pace)
                except errors.RaftdError as error:
                    if not isinstance(error, errors.Unavailable):
                        raise
                    failure = more_useful(failure, error)
                    if isinstance(error, errors.DiskFull):
                        without_space.add(address)
            if failure is not None and without_space.issuperset(self._router.nodes.addresses):
                raise failure
            await times.pause(pace.remaining_s)
        raise failure or errors.NodeUnreachable("no node took the blob in time")

    async def put_bytes(self, data: bytes, replicas: int, timeout_s: float) -> BlobRef:
        """Store bytes. See `put`."""
        ref = BlobRef(hashlib.sha256(data).hexdigest(), len(data))
        return await self.put(ref, io.BytesIO(data), replicas, timeout_s)

    async def put_file(self, file: io.BufferedReader, replicas: int, timeout_s: float) -> BlobRef:
        """Store the contents of a file that was opened for reading, without buffering it in memory. See `put`."""
        digest = (await asyncio.to_thread(hashlib.file_digest, file, "sha256")).hexdigest()
        return await self.put(BlobRef(digest, file.tell()), file, replicas, timeout_s)

    async def keep(self, ref: BlobRef, timeout_s: float) -> bool:
        """Restart the time after which the cluster deletes an unused blob. Return False if the blob is not there."""
        blob = scheduler_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes)
        try:
            await self._router.call(lambda s: s.blobs.Record, pb.RecordBlobRequest(blob=blob), timeout_s)
        except errors.BlobNotFound:
            return False
        return True

    async def _put_to(self, address: str, ref: BlobRef, file: BinaryIO, replicas: int, pace: Pace) -> BlobRef:
        blobs = self._router.stubs(address).blobs
        # The node stops replicating at this deadline, and can then say why there are too few copies.
        most_s = pace.remaining_s + ref.size_bytes / SLOWEST_BYTES_PER_S
        call = blobs.Put(timeout=most_s, metadata=self._router.metadata)
        try:
            async with pace.limit(0.0):
                with self._router.calling(address):
                    await _write(call, _frames(ref, file, replicas, pace))
                    answer = await call
        except TimeoutError:
            self._router.nodes.note_silence(address)
            name = self._router.nodes.name_of(address)
            raise errors.NodeUnreachable(f"{name} did not take the blob in time") from None
        except aio.AioRpcError as error:
            raise self._router._note_failure(address, error) from error
        finally:
            call.cancel()
        return BlobRef(answer.blob.digest, answer.blob.size_bytes)

    async def stat(self, blob: str, timeout_s: float) -> BlobStat:
        """Return the size, the names and the holders of a blob. `blob` is its digest or name."""
        request = (
            pb.StatBlobRequest(digest=blob) if _DIGEST.fullmatch(blob) else pb.StatBlobRequest(name=blob)
        )
        return _stat(await self._router.call(lambda s: s.blobs.Stat, request, timeout_s))

    async def list(
        self, *, unused: bool, name_prefix: str, timeout_s: float
    ) -> AsyncGenerator[BlobStat, None]:
        """Yield the blobs that `BlobStore.blobs` returns."""
        token = ""
        while True:
            request = pb.ListBlobsRequest(unused=unused, name_prefix=name_prefix, page_token=token)
            page = await self._router.call(lambda s: s.blobs.List, request, timeout_s)
            for blob in page.blobs:
                yield _stat(blob)
            token = page.next_page_token
            if not token:
                return

    async def name(self, digest: str, name: str, timeout_s: float) -> BlobRef:
        """Give a blob a name."""
        request = pb.NameBlobRequest(name=name, digest=digest)
        answer = await self._router.call_once(lambda s: s.blobs.Name, request, timeout_s, LOOK)
        return BlobRef(answer.blob.digest, answer.blob.size_bytes)

    async def remove(self, blobs: Sequence[str], timeout_s: float) -> int:
        """Remove blobs and names of blobs. Return how many blobs and names were removed.

        Args:
            blobs: a digest removes the blob, and a name removes only the name.
            timeout_s: the timeout of the call.
        """
        digests = [blob for blob in blobs if _DIGEST.fullmatch(blob)]
        request = pb.RemoveBlobsRequest(
            digests=digests, names=[blob for blob in blobs if blob not in digests]
        )
        answer = await self._router.call_once(lambda s: s.blobs.Remove, request, timeout_s, LOOK)
        return answer.removed_count

    async def verify(self, ref: BlobRef, holder: str, timeout_s: float) -> bool:
        """Let a node verify its copy of a blob; return whether it was intact. Wait longer for a large blob.

        Raises:
            NodeNotFound: no node with this name is known.
            Unavailable: the node does not answer.
        """
        address = self._router.nodes.address_of(holder)
        if address is None:
            raise errors.NodeNotFound(f"the address of {holder} is not known")
        request = pb.VerifyBlobRequest(digest=ref.digest)
        limit_s = timeout_s + ref.size_bytes / STORED_BYTES_PER_S
        try:
            answer = await self._router.stubs(address).blobs.Verify(
                request, timeout=limit_s, metadata=self._router.metadata
            )
        except aio.AioRpcError as error:
            raise self._router._note_failure(address, error) from error
        return answer.was_intact


def _stat(message: pb.StatBlobResponse) -> BlobStat:
    return BlobStat(
        BlobRef(message.blob.digest, message.blob.size_bytes),
        tuple(message.holders),
        message.local,
        tuple(message.names),
        message.user_count,
    )


async def _write(call: PutCall, requests: Iterator[pb.PutRequest]) -> None:
    """Send a blob. Return early if the call has ended: then its result has the reason."""
    # `done_writing` raises InternalError if the connection has just broken.
    with contextlib.suppress(asyncio.InvalidStateError, aio.InternalError):
        await call.write(next(requests))
        if (await call.initial_metadata()).get("raftd-accepted") is None:
            return
        for request in requests:
            await call.write(request)
        await call.done_writing()


def _frames(ref: BlobRef, file: BinaryIO, replicas: int, pace: Pace) -> Iterator[pb.PutRequest]:
    yield pb.PutRequest(header=pb.PutHeader(digest=ref.digest, size_bytes=ref.size_bytes, replicas=replicas))
    file.seek(0)
    sent_bytes = 0
    while data := file.read(FRAME_BYTES):
        pace.move(sent_bytes, min(sent_bytes, BUFFERED_BYTES) / SLOWEST_BYTES_PER_S)
        yield pb.PutRequest(data=data)
        sent_bytes += len(data)
    buffered_bytes = min(sent_bytes, BUFFERED_BYTES)
    pace.move(sent_bytes, 1.0 + buffered_bytes / SLOWEST_BYTES_PER_S + sent_bytes / STORED_BYTES_PER_S)
