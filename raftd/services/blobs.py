"""The Blobs service: stores bytes under their digest, and returns them from any node.

The *directory* is the replicated list of all blobs and of the nodes that have a copy (the holders). A put stores the
bytes on this node, then on enough other nodes, then records the holders in the directory, and only then answers. If it
is interrupted, there may be copies that the directory does not list; they are deleted later.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from typing import Protocol

from raftd.blobs.cleanup import verify
from raftd.blobs.local import BlobDirectory, Fetcher, LocalBlobs, join_frames
from raftd.blobs.packs import SMALL_BYTES
from raftd.blobs.ref import FRAME_BYTES, check_blob_name, check_content, check_digest, check_size, ref_of
from raftd.blobs.replicate import Replicator
from raftd.blobs.small import SmallBlobs
from raftd.errors import (
    BlobNotFound,
    InvalidRequest,
    NotInBackup,
    PayloadTooLarge,
    RaftdError,
    Rejected,
    Unavailable,
    from_code,
)
from raftd.pb import blobs_pb2 as pb
from raftd.pb import scheduler_pb2
from raftd.pb.blobs_pb2_grpc import BlobsServicer
from raftd.scheduler import queries
from raftd.scheduler.blobs import is_not_in_backup
from raftd.scheduler.commands import Command, ForgetBlobs, NameBlob, RecordBlob, RemoveBlobName
from raftd.scheduler.indexes import blob_key
from raftd.scheduler.model import BlobRef
from raftd.scheduler.replies import Affected, Named, Recorded, Refused, Reply
from raftd.scheduler.state import State
from raftd.services.forwarding import Forwarder, was_forwarded
from raftd.services.proved_caller import proved_caller
from raftd.services.status import DEFAULT_DEADLINE_S, Context, own_call, remaining_s, served
from raftd.transport.base import ACCEPTED_KEY, LocalNode
from raftd.transport.caller import Purpose

SERVICE = "/raftd.v1.Blobs/"

DEFAULT_PAGE = 100
MAX_PAGE = 1000

PUT_DEADLINE_S = 60.0
"""How long replication may take if the client sets no deadline."""

DRAIN_FRAMES = 256
DRAIN_S = 2.0
"""How long to read and discard the data of a put after it was refused.

Otherwise a client that is still writing would get a general error from gRPC instead of the reason.
"""


class Node(Protocol):
    """Proposes commands and confirms reads (``raftd.node.node.Node``)."""

    async def propose(
        self, commands: Sequence[Command], *, timeout: float, size_bytes: int = ...
    ) -> tuple[Reply, ...]:
        """See ``raftd.node.node.Node.propose``."""

    async def read_barrier(self, *, timeout: float) -> int:
        """See ``raftd.node.node.Node.read_barrier``."""


class BlobsService(BlobsServicer):
    """Serves blobs on one node.

    Args:
        local: this node.
        blobs: the blobs on this node.
        small: stores small blobs.
        replicator: copies larger blobs to other nodes.
        fetcher: copies blobs to this node.
        directory: the blobs and their holders, from this node's applied state.
        node: proposes commands and confirms reads.
        state: returns the applied state.
        forwarder: forwards calls to the leader.
    """

    def __init__(
        self,
        *,
        local: LocalNode,
        blobs: LocalBlobs,
        small: SmallBlobs,
        replicator: Replicator,
        fetcher: Fetcher,
        directory: BlobDirectory,
        node: Node,
        state: Callable[[], State],
        forwarder: Forwarder,
    ) -> None:
        self._local = local
        self._blobs = blobs
        self._small = small
        self._replicator = replicator
        self._fetcher = fetcher
        self._directory = directory
        self._node = node
        self._state = state
        self._forwarder = forwarder

    # --- store --------------------------------------------------------------------------------------------------

    @served
    async def Put(self, request_iterator: AsyncIterator[pb.PutRequest], context: Context) -> pb.PutResponse:
        """Store a blob on as many nodes as the request asks for; see blobs.proto."""
        requests = aiter(request_iterator)
        try:
            header, ref, holders = await self._receive(requests, context)
        except RaftdError:
            await _drain(requests)
            raise
        if header.replica_only:
            return pb.PutResponse(blob=_encode_ref(ref), holders=[self._local.name])
        if not holders:
            voters = tuple(self._directory.voters())
            holders = await self._replicator.replicate(
                ref.digest,
                replicas=header.replicas or len(voters) // 2 + 1,
                candidates=voters,
                timeout_ms=int(1000 * remaining_s(context, PUT_DEADLINE_S)),
            )
        # The holders keep a new blob only for a while (``raftd.blobs.cleanup``), so do not wait for a leader as long as
        # the client would.
        request = pb.RecordBlobRequest(blob=_encode_ref(ref), holders=holders)
        record = await self._record(request, own_call())
        return pb.PutResponse(blob=_encode_ref(ref), holders=record.holders)

    async def _receive(
        self, requests: AsyncIterator[pb.PutRequest], context: Context
    ) -> tuple[pb.PutHeader, BlobRef, tuple[str, ...]]:
        """Store the bytes on this node, verified and synced.

        Returns:
            The header, the blob, and the nodes that have it. There are none if it must still be replicated.
        """
        first = await anext(requests, None)
        if first is None or not first.HasField("header"):
            raise InvalidRequest("the first message of a put must have the header")
        header = first.header
        if header.replica_only and not proved_caller().node:
            raise InvalidRequest("replica_only is reserved for nodes", try_="use replicas = 1")
        if header.replica_only and not header.digest:
            raise InvalidRequest("a put with replica_only must have a digest")
        if not header.digest and not header.size_bytes:
            # A cancelled upload can look like a complete one. Without a digest or a size, an incomplete blob would be
            # stored.
            raise InvalidRequest(
                "the header of a put must have the digest or the size", try_="set size_bytes in the header"
            )
        frames = _frames(first, requests, context)
        digest, size_bytes = header.digest or None, header.size_bytes or None
        if size_bytes is not None and size_bytes <= SMALL_BYTES and not header.replicas | header.replica_only:
            data = await join_frames(frames, size_bytes)
            check_content(ref_of(data), digest, size_bytes)
            (ref,), holders = await self._small.store([data])
            return header, ref, holders
        return header, await self._blobs.put(frames, digest=digest, size_bytes=size_bytes), ()

    @served
    async def PutSmall(self, request: pb.SmallBlobs, context: Context) -> pb.PutSmallResponse:
        """Store small blobs of another node; see blobs.proto."""
        _check_is_node()
        for blob in request.blobs:
            check_size(len(blob.data), SMALL_BYTES)
            check_content(ref_of(blob.data), blob.digest, None)
        await self._blobs.put_small({blob.digest: blob.data for blob in request.blobs})
        return pb.PutSmallResponse()

    @served
    async def GetSmall(self, request: pb.GetSmallRequest, context: Context) -> pb.SmallBlobs:
        """Return small blobs to another node; see blobs.proto."""
        _check_is_node()
        found = await self._blobs.read_small(map(check_digest, request.digests))
        return pb.SmallBlobs(blobs=[pb.SmallBlob(digest=digest, data=data) for digest, data in found.items()])

    @served
    async def Record(self, request: pb.RecordBlobRequest, context: Context) -> pb.RecordBlobResponse:
        """Record which nodes have a copy of a blob; see blobs.proto."""
        return await self._record(request, context)

    async def _record(self, request: pb.RecordBlobRequest, context: Context) -> pb.RecordBlobResponse:
        ref = BlobRef(check_digest(request.blob.digest), request.blob.size_bytes)

        async def local() -> pb.RecordBlobResponse:
            reply = await self._propose(RecordBlob(ref, tuple(request.holders), request.task_id), context)
            assert isinstance(reply, Recorded), f"unexpected reply to RecordBlob: {reply!r}"
            if request.holders and not reply.holders:
                raise Unavailable(f"the nodes that have stored blob {ref.digest[:12]} have left the cluster")
            return pb.RecordBlobResponse(holders=reply.holders)

        # Idempotent: a Record only adds holders.
        return await self._forwarder.leader_or_forward(request, context, local, repeatable=True)

    async def enter(self, ref: BlobRef, holders: Sequence[str], task_id: int = 0) -> None:
        """See ``raftd.node.results.DirectoryWriter``."""
        request = pb.RecordBlobRequest(blob=_encode_ref(ref), holders=holders, task_id=task_id)
        await self._record(request, own_call())

    # --- read ---------------------------------------------------------------------------------------------------

    @served
    async def Get(self, request: pb.GetBlobRequest, context: Context) -> AsyncIterator[pb.GetBlobResponse]:
        """Yield the bytes of a blob, from this node or from a holder; see blobs.proto."""
        digest = check_digest(request.digest)
        if not request.local_only and not await self._is_known(digest, context):
            async with aclosing(self._from_leader(request, context)) as responses:
                async for response in responses:
                    yield response
            return
        frames = await (self._blobs if request.local_only else self._fetcher).open(digest)
        stat = self._blobs.stat(digest)
        size_bytes = 0 if stat is None else stat.ref.size_bytes
        async with aclosing(frames):
            async for frame in frames:
                yield pb.GetBlobResponse(size_bytes=size_bytes, data=frame)
                size_bytes = 0
        if stat is not None and stat.ref.size_bytes == 0:
            yield pb.GetBlobResponse()

    async def _is_known(self, digest: str, context: Context) -> bool:
        """Return whether this node has the blob or knows its holders. If not, the caller must ask the leader.

        Raises:
            BlobNotFound: this node leads, and the directory does not list the blob.
        """
        if self._blobs.stat(digest) is not None or self._directory.record(digest) is not None:
            return True
        if self._forwarder.leader() is not None and not was_forwarded(context):
            return False
        await self._node.read_barrier(timeout=remaining_s(context))
        if self._directory.record(digest) is None:
            raise self._unknown(digest)
        return True

    def _unknown(self, digest: str) -> BlobNotFound:
        """Return the error for a blob that the directory does not list."""
        if is_not_in_backup(self._state(), digest):
            return NotInBackup(
                f"blob {digest[:12]} is not in the backup from which this cluster was made",
                try_="run the task that returned it again, or get it from the old cluster and store it here",
            )
        return BlobNotFound(f"there is no blob {digest[:12]}", try_="raftctl blob list")

    async def _from_leader(
        self, request: pb.GetBlobRequest, context: Context
    ) -> AsyncGenerator[pb.GetBlobResponse, None]:
        """Yield the bytes of a blob from the leader, which may know of copies that this node does not know yet."""
        raw = self._forwarder.stream_from_leader(
            SERVICE + "Get", request, Purpose.BLOBS, remaining_s(context, PUT_DEADLINE_S)
        )
        async with aclosing(raw) as responses:
            async for response in responses:
                yield pb.GetBlobResponse.FromString(response)

    @served
    async def Stat(self, request: pb.StatBlobRequest, context: Context) -> pb.StatBlobResponse:
        """Return the size and the holders of a blob; see blobs.proto."""
        if not request.name:
            check_digest(request.digest)
        if proved_caller().node:
            # The caller is another node, which looks for a copy. It can use an answer that is a little old. Clients get
            # an up-to-date answer below, so that they do not see a blob that they have just removed.
            response = self._find(request)
            if response is not None:
                return response

        async def local() -> pb.StatBlobResponse:
            await self._node.read_barrier(timeout=remaining_s(context))
            response = self._find(request)
            if response is not None:
                return response
            name = self._state().blob_names.get(request.name)
            if request.name and (name is None or name.removed):
                raise BlobNotFound(
                    f"there is no blob with the name {request.name!r}", try_="raftctl blob list"
                )
            raise self._unknown(request.digest if name is None else name.digest)

        response = await self._forwarder.leader_or_forward(request, context, local, repeatable=True)
        response.local = self._blobs.stat(response.blob.digest) is not None
        return response

    def _find(self, request: pb.StatBlobRequest) -> pb.StatBlobResponse | None:
        """Return the requested blob as far as this node's applied state knows it."""
        digest = request.digest
        if request.name:
            name = self._state().blob_names.get(request.name)
            if name is None or name.removed:
                return None
            digest = name.digest
        record = self._directory.record(digest)
        return None if record is None else self._stat(queries.blob_row(self._state(), record))

    def _stat(self, row: queries.BlobRow) -> pb.StatBlobResponse:
        record = row.record
        return pb.StatBlobResponse(
            blob=_encode_ref(record.ref),
            holders=record.holders,
            local=self._blobs.stat(record.ref.digest) is not None,
            names=row.names,
            user_count=row.user_count,
        )

    @served
    async def List(self, request: pb.ListBlobsRequest, context: Context) -> pb.ListBlobsResponse:
        """Return a page of the list of all blobs; see blobs.proto."""

        def local() -> pb.ListBlobsResponse:
            page = queries.blob_page(
                self._state(),
                after=request.page_token,
                limit=min(request.page_size or DEFAULT_PAGE, MAX_PAGE),
                unused=request.unused,
                name_prefix=request.name_prefix,
            )
            return pb.ListBlobsResponse(
                blobs=[self._stat(row) for row in page.blobs], next_page_token=page.next_after
            )

        if request.page_token and not request.page_token.isdecimal():
            raise InvalidRequest(f"{request.page_token[:80]!r} is not a page token")
        await self._node.read_barrier(timeout=remaining_s(context))
        return local()

    # --- names and deletion -------------------------------------------------------------------------------------

    @served
    async def Name(self, request: pb.NameBlobRequest, context: Context) -> pb.NameBlobResponse:
        """Give a blob a name; see blobs.proto."""
        command = NameBlob(check_blob_name(request.name), check_digest(request.digest))

        async def local() -> pb.NameBlobResponse:
            reply = await self._propose(command, context)
            assert isinstance(reply, Named), f"unexpected reply to NameBlob: {reply!r}"
            return pb.NameBlobResponse(blob=_encode_ref(reply.ref))

        return await self._forwarder.leader_or_forward(request, context, local)

    @served
    async def Remove(self, request: pb.RemoveBlobsRequest, context: Context) -> pb.RemoveBlobsResponse:
        """Remove the given names, and the given blobs that nothing uses; see blobs.proto."""
        return await self._remove(request, context)

    async def _remove(self, request: pb.RemoveBlobsRequest, context: Context) -> pb.RemoveBlobsResponse:
        digests = tuple(map(check_digest, request.digests))

        async def local() -> pb.RemoveBlobsResponse:
            users = self._state().indexes.blob_users
            for digest in digests:
                if count := users.get(blob_key(digest)):
                    raise Rejected(
                        f"{count} tasks and names refer to blob {digest[:12]}",
                        try_="remove its names, or wait until the tasks have ended",
                    )
            # All in one entry: if this node lost the leadership between two entries, the next leader would get the
            # whole request again.
            removed: list[Command] = [*map(RemoveBlobName, request.names), ForgetBlobs(digests, at_once=True)]
            replies = await self._node.propose(removed, timeout=remaining_s(context))
            return pb.RemoveBlobsResponse(removed_count=sum(map(_removed_count, replies)))

        return await self._forwarder.leader_or_forward(request, context, local)

    async def write_barrier(self) -> None:
        """Wait until all commands that were proposed before are applied on this node, or will never be committed.

        Raises:
            RaftdError: there is no leader, or no quorum.
        """
        await self._remove(pb.RemoveBlobsRequest(), own_call())
        await self._node.read_barrier(timeout=DEFAULT_DEADLINE_S)

    async def _propose(self, command: Command, context: Context) -> Reply:
        (reply,) = await self._node.propose([command], timeout=remaining_s(context))
        return _accepted(reply)

    @served
    async def Verify(self, request: pb.VerifyBlobRequest, context: Context) -> pb.VerifyBlobResponse:
        """Verify this node's copy of a blob; see blobs.proto."""
        digest = check_digest(request.digest)
        record = await self._directory.latest_record(digest)
        if record is None or self._local.name not in record.holders:
            raise BlobNotFound(f"{self._local.name} has no copy of blob {digest[:12]}")
        return pb.VerifyBlobResponse(was_intact=await verify(self._blobs, self._fetcher, digest))


def _check_is_node() -> None:
    if not proved_caller().node:
        raise InvalidRequest("this call is reserved for nodes", try_="use Put and Get")


def _accepted(reply: Reply) -> Reply:
    if isinstance(reply, Refused):
        raise from_code(reply.code, reply.message, reply.try_)
    return reply


def _removed_count(reply: Reply) -> int:
    affected = _accepted(reply)
    assert isinstance(affected, Affected), f"unexpected reply to the removal of a blob: {affected!r}"
    return affected.count


async def _frames(
    first: pb.PutRequest, requests: AsyncIterator[pb.PutRequest], context: Context
) -> AsyncIterator[bytes]:
    """Yield the bytes of a put.

    If the first message has no data, the client waits until this generator has started before it sends any. So check
    the put before you start this generator: a client that is already sending data would not get the reason of a
    refusal.
    """
    _check_frame(first)
    if first.data:
        yield first.data
    else:
        await context.send_initial_metadata(((ACCEPTED_KEY, "1"),))
    async for request in requests:
        if request.HasField("header"):
            raise InvalidRequest("only the first message of a put may have a header")
        _check_frame(request)
        yield request.data


def _check_frame(request: pb.PutRequest) -> None:
    if len(request.data) > FRAME_BYTES:
        raise PayloadTooLarge(
            f"a frame of {len(request.data)} bytes is over the limit of {FRAME_BYTES}",
            try_="send smaller frames",
        )


async def _drain(requests: AsyncIterator[pb.PutRequest]) -> None:
    try:
        async with asyncio.timeout(DRAIN_S):
            for _ in range(DRAIN_FRAMES):
                if await anext(requests, None) is None:
                    return
    except TimeoutError:
        return


def _encode_ref(ref: BlobRef) -> scheduler_pb2.BlobRef:
    return scheduler_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes)
