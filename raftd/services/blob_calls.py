"""The Blobs service: stores bytes under their digest, and returns them from any node.

The *directory* is the replicated list of all blobs and of the nodes that have a copy (the holders). A put stores the
bytes on this node, then on enough other nodes, then records the holders in the directory, and only then answers. If it
is interrupted, there may be copies that the directory does not list; they are deleted later.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing

from raftd.blobs.local import GROUP_COUNT, Piece
from raftd.blobs.ref import FRAME_BYTES, check_blob_name, check_digest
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
from raftd.pb.blobs_pb2_grpc import BlobsServicer
from raftd.scheduler.reads import queries
from raftd.scheduler.rules.blob_records import is_not_in_backup
from raftd.scheduler.state.commands import Command, ForgetBlobs, NameBlob, RecordBlob, RemoveBlobName
from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.model import BlobRef
from raftd.scheduler.state.replies import Affected, Named, Recorded, Refused, Reply
from raftd.services.forwarding import was_forwarded
from raftd.services.grpc_status import DEFAULT_DEADLINE_S, Context, own_call, remaining_s, served
from raftd.services.proved_caller import proved_caller
from raftd.services.rights import Role
from raftd.services.serving_member import MemberService, on_leader
from raftd.transport.caller import Purpose
from raftd.transport.channels import ACCEPTED_KEY
from raftd.transport.peer_blobs import STAT, decode_piece, encode_piece, encode_ref, is_whole

log = logging.getLogger(__name__)

GET = "/raftd.v1.Blobs/Get"

DEFAULT_PAGE = 100
MAX_PAGE = 1000

PUT_DEADLINE_S = 60.0
"""How long replication may take if the client sets no deadline."""

DRAIN_FRAMES = 256
DRAIN_S = 2.0
"""How long to read and discard the data of a put after it was refused.

Otherwise a client that is still writing would get a general error from gRPC instead of the reason.
"""


class BlobsService(MemberService, BlobsServicer):
    """Serves blobs on one member."""

    # --- store --------------------------------------------------------------------------------------------------

    @served
    async def Put(self, request_iterator: AsyncIterator[pb.PutRequest], context: Context) -> pb.PutResponse:
        """Store a blob on as many nodes as the request asks for; see blobs.proto."""
        blobs, requests = self._member.blobs, aiter(request_iterator)
        try:
            first = _with_header(await anext(requests, None))
            digest, size_bytes = first.header.digest or None, first.header.size_bytes or None
            blob = await blobs.local.receive(_frames(first, requests, context), digest, size_bytes)
        except RaftdError:
            await _drain(requests)
            raise
        holders = await blobs.replicate([blob], first.header.replicas, remaining_s(context, PUT_DEADLINE_S))
        # The holders keep a new blob only for a while (``raftd.node.blob_cleanup``), so do not wait for a leader as
        # long as the client would.
        request = pb.RecordBlobRequest(blob=encode_ref(blob.ref), holders=holders)
        record = await self._record(request, own_call())
        return pb.PutResponse(blob=request.blob, holders=record.holders)

    @served
    async def PutCopies(
        self, request_iterator: AsyncIterator[pb.Copies], context: Context
    ) -> pb.PutCopiesResponse:
        """Store a group of blobs for another node; see blobs.proto."""
        local, requests = self._member.blobs.local, aiter(request_iterator)
        try:
            blobs = await local.receive_group(_pieces(requests, context))
        except RaftdError:
            await _drain(requests)
            raise
        await local.write(blobs)
        return pb.PutCopiesResponse()

    @served
    async def Record(self, request: pb.RecordBlobRequest, context: Context) -> pb.RecordBlobResponse:
        """Record which nodes have a copy of a blob; see blobs.proto."""
        if (request.holders or request.task_id) and not (proved_caller().node or was_forwarded(context)):
            raise InvalidRequest("only nodes may record holders and tasks", try_="store the blob with Put")
        return await self._record(request, context)

    @on_leader(repeatable=True)  # it only adds holders
    async def _record(self, request: pb.RecordBlobRequest, context: Context) -> pb.RecordBlobResponse:
        ref = BlobRef(check_digest(request.blob.digest), request.blob.size_bytes)
        if proved_caller().role is Role.WORKER:
            await self._check_worker(request, context)
        reply = await self._execute(RecordBlob(ref, tuple(request.holders), request.task_id), context)
        assert isinstance(reply, Recorded), f"unexpected reply to RecordBlob: {reply!r}"
        if request.holders and not reply.holders:
            raise Unavailable(f"the nodes that have stored blob {ref.digest[:12]} have left the cluster")
        return pb.RecordBlobResponse(holders=reply.holders)

    async def _check_worker(self, request: pb.RecordBlobRequest, context: Context) -> None:
        """Refuse a record unless it is for an attempt of the calling worker, and each holder confirms its replica."""
        member, digest = self._member, request.blob.digest
        task = member.state.tasks.get(request.task_id)
        attempt = None if task is None else task.current
        if attempt is None or member.state.nodes[attempt.node].store_id != proved_caller().store_id:
            raise Rejected(f"this worker does not run t{request.task_id}, so it cannot store blobs for it")
        question = pb.StatBlobRequest(digest=digest, pinned=True)
        for name in dict.fromkeys(request.holders):
            answer = self._replica(digest) if name == member.local.name else pb.StatBlobResponse()
            if (remote := member.members.remote_named(name)) is not None:
                data = await member.caller.unary(
                    remote, STAT, question.SerializeToString(), remaining_s(context)
                )
                answer.ParseFromString(data)
            if answer.blob != request.blob:
                raise Unavailable(f"{name[:80]} does not have blob {digest[:12]}")

    def _replica(self, digest: str) -> pb.StatBlobResponse:
        found = self._member.blobs.local.stat(digest)
        return pb.StatBlobResponse(blob=encode_ref(found.ref) if found is not None and found.pinned else None)

    async def enter(self, ref: BlobRef, holders: Sequence[str], task_id: int) -> None:
        """See ``raftd.blobs.cluster.Enter``."""
        request = pb.RecordBlobRequest(blob=encode_ref(ref), holders=holders, task_id=task_id)
        await self._record(request, own_call())

    # --- read ---------------------------------------------------------------------------------------------------

    @served
    async def GetCopies(self, request: pb.GetCopiesRequest, context: Context) -> AsyncIterator[pb.Copies]:
        """Yield this node's copies of a group of blobs to another node; see blobs.proto."""
        if len(request.digests) > GROUP_COUNT:
            raise InvalidRequest(f"a group has at most {GROUP_COUNT} blobs, not {len(request.digests)}")
        local = self._member.blobs.local
        async with aclosing(local.send(await local.load(request.digests))) as pieces:
            async for piece in pieces:
                yield encode_piece(piece)

    @served
    async def Get(self, request: pb.GetBlobRequest, context: Context) -> AsyncIterator[pb.GetBlobResponse]:
        """Yield the bytes of a blob, from this node or from a holder; see blobs.proto."""
        digest = check_digest(request.digest)
        if not await self._is_known(digest, context):
            async with aclosing(self._from_leader(request, context)) as responses:
                async for response in responses:
                    yield response
            return
        async with aclosing(await self._member.blobs.open(digest)) as frames:
            yield pb.GetBlobResponse(size_bytes=frames.ref.size_bytes, data=await anext(frames, b""))
            async for frame in frames:
                yield pb.GetBlobResponse(data=frame)

    def _is_here(self, digest: str) -> bool:
        return self._member.blobs.local.stat(digest) is not None

    async def _is_known(self, digest: str, context: Context) -> bool:
        """Return whether this node has the blob or knows its holders. If not, the caller must ask the leader.

        Raises:
            BlobNotFound: this node leads, and the directory does not list the blob.
        """
        if self._is_here(digest) or self._member.blobs.directory.record(digest) is not None:
            return True
        if self._member.forwarder.leader() is not None and not was_forwarded(context):
            return False
        await self._member.node.read_barrier(timeout=remaining_s(context))
        if self._member.blobs.directory.record(digest) is None:
            raise self._unknown(digest)
        return True

    def _unknown(self, digest: str) -> BlobNotFound:
        """Return the error for a blob that the directory does not list."""
        if is_not_in_backup(self._member.state, digest):
            return NotInBackup(
                f"blob {digest[:12]} is not in the backup from which this cluster was made",
                try_="run the task that returned it again, or get it from the old cluster and store it here",
            )
        return BlobNotFound(f"there is no blob {digest[:12]}", try_="raftctl blob list")

    async def _from_leader(
        self, request: pb.GetBlobRequest, context: Context
    ) -> AsyncGenerator[pb.GetBlobResponse, None]:
        """Yield the bytes of a blob from the leader, which may know of copies that this node does not know yet."""
        raw = self._member.forwarder.stream_from_leader(
            GET, request, Purpose.BLOBS, remaining_s(context, PUT_DEADLINE_S)
        )
        async with aclosing(raw) as responses:
            async for response in responses:
                yield pb.GetBlobResponse.FromString(response)

    @served
    async def Stat(self, request: pb.StatBlobRequest, context: Context) -> pb.StatBlobResponse:
        """Return the size and the holders of a blob; see blobs.proto."""
        if request.pinned:
            return self._replica(request.digest)
        if not request.name:
            check_digest(request.digest)
        elif proved_caller().role is Role.WORKER:
            raise InvalidRequest("a worker reads blobs only by their digests")
        # Another node looks for a copy, and can use an answer that is a little old. Clients get an up-to-date answer,
        # so that they do not see a blob that they have just removed.
        if proved_caller().node and (known := self._find(request)) is not None:
            return known
        response = await self._latest(request, context)
        response.local = self._is_here(response.blob.digest)
        return response

    @on_leader(repeatable=True)
    async def _latest(self, request: pb.StatBlobRequest, context: Context) -> pb.StatBlobResponse:
        await self._member.node.read_barrier(timeout=remaining_s(context))
        if (response := self._find(request)) is not None:
            return response
        name = self._member.state.blob_names.get(request.name)
        if request.name and (name is None or name.removed):
            raise BlobNotFound(f"there is no blob with the name {request.name!r}", try_="raftctl blob list")
        raise self._unknown(request.digest if name is None else name.digest)

    def _find(self, request: pb.StatBlobRequest) -> pb.StatBlobResponse | None:
        """Return the requested blob as far as this node's applied state knows it."""
        digest = request.digest
        if request.name:
            name = self._member.state.blob_names.get(request.name)
            if name is None or name.removed:
                return None
            digest = name.digest
        record = self._member.blobs.directory.record(digest)
        return None if record is None else self._stat(queries.blob_row(self._member.state, record))

    def _stat(self, row: queries.BlobRow) -> pb.StatBlobResponse:
        record = row.record
        return pb.StatBlobResponse(
            blob=encode_ref(record.ref),
            holders=record.holders,
            local=self._is_here(record.ref.digest),
            names=() if proved_caller().role is Role.WORKER else row.names,
            user_count=row.user_count,
        )

    @served
    async def List(self, request: pb.ListBlobsRequest, context: Context) -> pb.ListBlobsResponse:
        """Return a page of the list of all blobs; see blobs.proto."""
        if not re.fullmatch(r"[0-9]{0,9}", request.page_token):
            raise InvalidRequest(f"{request.page_token[:80]!r} is not a page token")
        await self._member.node.read_barrier(timeout=remaining_s(context))
        page = queries.blob_page(
            self._member.state,
            after=request.page_token,
            limit=min(request.page_size or DEFAULT_PAGE, MAX_PAGE),
            unused=request.unused,
            name_prefix=request.name_prefix,
        )
        return pb.ListBlobsResponse(
            blobs=[self._stat(row) for row in page.blobs], next_page_token=page.next_after
        )

    # --- names and deletion -------------------------------------------------------------------------------------

    @served
    @on_leader()
    async def Name(self, request: pb.NameBlobRequest, context: Context) -> pb.NameBlobResponse:
        """Give a blob a name; see blobs.proto."""
        command = NameBlob(check_blob_name(request.name), check_digest(request.digest))
        reply = await self._execute(command, context)
        assert isinstance(reply, Named), f"unexpected reply to NameBlob: {reply!r}"
        return pb.NameBlobResponse(blob=encode_ref(reply.ref))

    @served
    async def Remove(self, request: pb.RemoveBlobsRequest, context: Context) -> pb.RemoveBlobsResponse:
        """Remove the given names, and the given blobs that nothing uses; see blobs.proto."""
        return await self._remove(request, context)

    @on_leader()
    async def _remove(self, request: pb.RemoveBlobsRequest, context: Context) -> pb.RemoveBlobsResponse:
        digests = tuple(map(check_digest, request.digests))
        users = self._member.state.indexes.blob_users
        for digest in digests:
            if count := users.get(blob_key(digest)):
                raise Rejected(
                    f"{count} tasks and names refer to blob {digest[:12]}",
                    try_="remove its names, or wait until the tasks have ended, and purge those that have failed",
                )
        # All in one entry: if this node lost the leadership between two entries, the next leader would get the whole
        # request again.
        removed: list[Command] = [*map(RemoveBlobName, request.names), ForgetBlobs(digests, at_once=True)]
        replies = await self._member.node.propose(removed, timeout=remaining_s(context))
        return pb.RemoveBlobsResponse(removed_count=sum(map(_removed_count, replies)))

    async def write_barrier(self) -> None:
        """Wait until all commands that were proposed before are applied on this node, or will never be committed.

        Raises:
            RaftdError: there is no leader, or no quorum.
        """
        await self._remove(pb.RemoveBlobsRequest(), own_call())
        await self._member.node.read_barrier(timeout=DEFAULT_DEADLINE_S)

    @served
    async def Verify(self, request: pb.VerifyBlobRequest, context: Context) -> pb.VerifyBlobResponse:
        """Verify this node's copy of a blob; see blobs.proto."""
        digest, blobs, name = check_digest(request.digest), self._member.blobs, self._member.local.name
        record = await blobs.directory.latest_record(digest)
        if record is None or name not in record.holders:
            raise BlobNotFound(f"{name} has no copy of blob {digest[:12]}")
        if not (was_intact := await blobs.local.is_intact(digest)):
            await blobs.ensure(digest)
            log.warning(
                "the copy of blob %s on this node was damaged or missing, and was replaced", digest[:12]
            )
        return pb.VerifyBlobResponse(was_intact=was_intact)


def _removed_count(reply: Reply) -> int:
    if isinstance(reply, Refused):
        raise from_code(reply.code, reply.message, reply.try_)
    assert isinstance(reply, Affected), f"unexpected reply to the removal of a blob: {reply!r}"
    return reply.count


def _with_header(first: pb.PutRequest | None) -> pb.PutRequest:
    """Return the first message of a put if it has a valid header."""
    if first is None or not first.HasField("header"):
        raise InvalidRequest("the first message of a put must have the header")
    if not first.header.digest and not first.header.size_bytes:
        # A cancelled upload can look like a complete one. Without a digest or a size, an incomplete blob would be
        # stored.
        raise InvalidRequest(
            "the header of a put must have the digest or the size", try_="set size_bytes in the header"
        )
    return first


async def _pieces(requests: AsyncIterator[pb.Copies], context: Context) -> AsyncIterator[Piece]:
    """Yield what another node sends. After the first frame of a large blob, it waits until that was accepted."""
    first = decode_piece(await anext(requests, pb.Copies()))
    yield first
    if not is_whole(first):
        await context.send_initial_metadata(((ACCEPTED_KEY, "1"),))
        async for request in requests:
            yield decode_piece(request)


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


async def _drain(requests: AsyncIterator[object]) -> None:
    try:
        async with asyncio.timeout(DRAIN_S):
            for _ in range(DRAIN_FRAMES):
                if await anext(requests, None) is None:
                    return
    except TimeoutError:
        return
