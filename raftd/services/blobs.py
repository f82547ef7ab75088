"""The Blobs service: content-addressed storage, readable through any node.

The replicated *directory* maps each blob to its locations, the nodes that store a replica. A put writes the blob
locally, replicates it, and records the locations in the directory before it responds. An interrupted put can leave
orphaned replicas, which are garbage-collected later.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence, Sized
from contextlib import aclosing, nullcontext
from typing import cast

from google.protobuf.message import Message

from raftd.base.blob_files import OwnedFile
from raftd.base.frame_size import MAX_FRAME_BYTES, MIN_FRAME_BYTES
from raftd.base.stall_detection import with_keepalives
from raftd.blobs.local import GROUP_BYTES, GROUP_COUNT, Blob, Chunk, is_packable, is_small, split_groups
from raftd.blobs.protocols import ReplicaReport
from raftd.blobs.ref import SMALL_BLOB_BYTES, UNREADABLE_HINT, ContentMismatch, check_blob_name, check_digest
from raftd.codec.api import task_name
from raftd.errors import (
    BlobNotFound,
    BlobUnreadable,
    InvalidRequest,
    NotInBackup,
    PayloadTooLarge,
    Rejected,
    StorageError,
    Unavailable,
)
from raftd.leader.blob_repair import RECORD_BYTES
from raftd.pb import blobs_pb2 as pb
from raftd.pb.blobs_pb2_grpc import BlobsServicer
from raftd.rpc.grpc_status import (
    DEFAULT_DEADLINE_S,
    Context,
    Handler,
    local_context,
    remaining_s,
    rpc_handler,
)
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import current_principal
from raftd.scheduler.reads import blob_replication, queries
from raftd.scheduler.rules.blob_records import is_missing_from_backup
from raftd.scheduler.state.commands import (
    Command,
    DeleteBlobs,
    DropReplicas,
    NameBlob,
    RecordBlob,
    RemoveBlobName,
    SetUnreadable,
)
from raftd.scheduler.state.indexes import blob_key, referenced_blobs
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.released_formats import reset_newer_fields
from raftd.scheduler.state.replies import Affected, Named, Recorded, Rejection, Reply
from raftd.scheduler.state.tables import as_task
from raftd.services.forwarding import was_forwarded
from raftd.services.member_service import MemberService, ServingMember, on_leader
from raftd.spec.records import BlobRef
from raftd.transport.peer_blobs import decode_chunk, decode_ref, encode_chunk, encode_ref
from raftd.transport.peer_client import Purpose, RpcFailed

log = logging.getLogger(__name__)

GET = "/raftd.v2.Blobs/Get"
DROP_REPLICAS = "/raftd.v2.Blobs/DropReplicas"
SET_UNREADABLE = "/raftd.v2.Blobs/SetUnreadable"

DEFAULT_PAGE = 100
MAX_PAGE = 1000
MAX_LISTED_TASKS = 10

DOWNLOAD_BUDGET_BYTES = 8 * 1024 * 1024
"""Caps the combined frame size of concurrent downloads, because ``raftd.rpc.stream_limits`` limits buffered bytes."""


def _send_keepalives(message: Message) -> Callable[[Handler], Handler]:
    """Make a streaming handler send ``message`` as a keepalive while it is slow but making progress."""

    def decorate(handler: Handler) -> Handler:
        @functools.wraps(handler)
        async def wrapper(self: object, request: object, context: Context) -> AsyncIterator[Message]:
            async with aclosing(with_keepalives(handler(self, request, context), message)) as responses:
                async for response in responses:
                    yield response

        return cast("Handler", wrapper)

    return decorate


class BlobsService(MemberService, BlobsServicer):
    """A member's implementation of the Blobs service."""

    def __init__(self, member: ServingMember) -> None:
        super().__init__(member)
        self._download_count = 0

    # --- store --------------------------------------------------------------------------------------------------

    @rpc_handler
    @_send_keepalives(pb.PutResponse())
    async def Put(
        self, request_iterator: AsyncIterator[pb.PutRequest], context: Context
    ) -> AsyncGenerator[pb.PutResponse, None]:
        """Store a blob on a majority of the voters; see blobs.proto."""
        blobs, requests = self._member.blobs, aiter(request_iterator)
        first = _require_header(await anext(requests, None))
        ref, is_argument = BlobRef(first.header.digest, first.header.size_bytes), first.header.is_argument
        locations = await blobs.writer.replicate_existing(ref) if ref.digest and not first.data else ()
        if not locations:
            blob = None
            if not first.data:
                await self._check_upload(ref)
                if first.header.spool_id and ref.digest and blobs.local.passes_as_file(ref):
                    async with blobs.local.spool(first.header.spool_id, ref) as spool:
                        yield pb.PutResponse(accepted=True)
                        first = await anext(requests, pb.PutRequest())
                        if first.spooled and spool is not None:
                            blob = await self._adopt(spool)
                else:
                    yield pb.PutResponse(accepted=True)
            if blob is None:
                frames = _read_frames(first, requests)
                blob = await blobs.local.receive(frames, ref.digest or None, ref.size_bytes or None)
            ref, locations = blob.ref, await blobs.writer.replicate([blob])
        # Nodes keep an unrecorded blob only for a grace period (``raftd.node.blob_gc``), so do not wait for a leader
        # until the client's deadline.
        request = pb.RecordBlobRequest(blob=encode_ref(ref), locations=locations, is_argument=is_argument)
        record = await self._record(request, local_context())
        yield pb.PutResponse(blob=request.blob, locations=record.locations)

    @rpc_handler
    @on_leader(idempotent=True)
    async def PutGroup(self, request: pb.PutGroupRequest, context: Context) -> pb.PutGroupResponse:
        """Store small blobs on a majority of the voters; see blobs.proto."""
        _check_group(request.contents)
        _check_group_bytes(sum(map(len, contents := list(request.contents))))
        if contents:
            refs, locations = await self._member.blobs.writer.store(contents)
            records = tuple(RecordBlob(ref, locations, outlives_release=True) for ref in refs)
            replies = await self._member.node.propose(
                reset_newer_fields(records, self._member.state.next_format),
                timeout=DEFAULT_DEADLINE_S,  # as in `Put`
                size_bytes=RECORD_BYTES * len(records),
            )
            if not all(isinstance(reply, Recorded) and reply.locations for reply in replies):
                raise Unavailable("all nodes that stored these blobs have left the cluster")
        return pb.PutGroupResponse()

    async def _adopt(self, spool: OwnedFile) -> Blob:
        try:
            return await self._member.blobs.local.adopt(spool)
        except (ContentMismatch, StorageError) as error:  # the client retries with the stream
            raise Unavailable(f"cannot use the spool file: {error.message}") from error

    async def _check_upload(self, ref: BlobRef) -> None:
        """Reject a blob that will not fit before the client uploads it."""
        if not is_small(ref):
            disk = self._member.blobs.local.disk
            await asyncio.to_thread(disk.check_upload, ref.digest or None, ref.size_bytes)

    @rpc_handler
    async def PutReplicas(
        self, request_iterator: AsyncIterator[pb.Replicas], context: Context
    ) -> AsyncIterator[pb.PutReplicasResponse]:
        """Store a group of replicas for a peer; see blobs.proto."""
        requests = aiter(request_iterator)
        first = await anext(requests, pb.Replicas())
        if not first.has_more:
            # Drain the stream, or gRPC keeps the message alive until the next garbage collection.
            await anext(requests, None)
        chunk = decode_chunk(first)
        responses = self._put_replicas(chunk, requests if first.has_more else None)
        async with (
            self._member.blobs.local.admit_partial(chunk) if first.is_partial else nullcontext(),
            aclosing(
                with_keepalives(responses, pb.PutReplicasResponse()) if first.has_more else responses
            ) as stream,
        ):
            async for response in stream:
                yield response

    async def _put_replicas(
        self, first: Chunk, rest: AsyncIterator[pb.Replicas] | None
    ) -> AsyncGenerator[pb.PutReplicasResponse, None]:
        local = self._member.blobs.local
        if rest is not None:
            if len(first) == 1 and not is_small(ref := next(iter(first))):
                # An earlier put may have succeeded here but failed on another node.
                if await local.pin_intact([ref]):
                    return
                if await local.copy_from(current_principal().node, ref):
                    return
            yield pb.PutReplicasResponse(accepted=True)
        await local.write(await local.receive_group(_read_chunks(first, rest)))
        if rest is None:
            yield pb.PutReplicasResponse()

    @rpc_handler
    async def RenewReplicas(
        self, request: pb.RenewReplicasRequest, context: Context
    ) -> pb.RenewReplicasResponse:
        """Extend the grace period of new replicas; see blobs.proto."""
        _check_group(request.blobs)
        await self._member.blobs.local.renew(list(map(decode_ref, request.blobs)))
        return pb.RenewReplicasResponse()

    @rpc_handler
    async def Record(self, request: pb.RecordBlobRequest, context: Context) -> pb.RecordBlobResponse:
        """Record a blob's locations; see blobs.proto."""
        if (request.locations or request.task_id) and not (
            current_principal().node or was_forwarded(context)
        ):
            raise InvalidRequest("only nodes may record locations and tasks", hint="store the blob with Put")
        return await self._record(request, context)

    @on_leader(idempotent=True)  # only adds locations
    async def _record(self, request: pb.RecordBlobRequest, context: Context) -> pb.RecordBlobResponse:
        ref = BlobRef(check_digest(request.blob.digest), request.blob.size_bytes)
        if current_principal().role is AccessRole.WORKER:
            await self._check_worker(request)
        is_upload = bool(request.locations) and not (request.task_id or request.is_argument)
        command = RecordBlob(ref, tuple(request.locations), request.task_id, outlives_release=is_upload)
        reply = await self._execute(reset_newer_fields(command, self._member.state.next_format), context)
        assert isinstance(reply, Recorded), f"unexpected reply to RecordBlob: {reply!r}"
        if request.locations and not reply.locations:
            raise Unavailable(f"all nodes that stored blob {ref.digest[:12]} have left the cluster")
        return pb.RecordBlobResponse(
            locations=reply.locations,
            next_voters=self._member.blobs.directory.next_voters(),
            retention_ms=self._member.state.settings.blob_retention_ms,
        )

    async def _check_worker(self, request: pb.RecordBlobRequest) -> None:
        """Raise unless the calling worker is running the task and every location confirms its replica."""
        member, digest = self._member, request.blob.digest
        task = member.state.tasks.get(request.task_id)
        attempt = None if task is None else task.current
        if attempt is None or member.state.nodes[attempt.node].store_id != current_principal().store_id:
            raise Rejected(f"cannot store blobs for t{request.task_id}: it is not running on this worker")
        for location in dict.fromkeys(request.locations):
            try:
                await member.blobs.writer.renew_on(location, [decode_ref(request.blob)])
            except BlobNotFound:
                raise Unavailable(f"{location} does not have blob {digest[:12]}") from None

    async def record_locations(self, ref: BlobRef, locations: Sequence[str], task_id: int) -> None:
        """See ``raftd.blobs.protocols.RecordLocations``."""
        request = pb.RecordBlobRequest(blob=encode_ref(ref), locations=locations, task_id=task_id)
        await self._record(request, local_context())

    # --- read ---------------------------------------------------------------------------------------------------

    @rpc_handler
    @_send_keepalives(pb.Replicas())
    async def GetReplicas(
        self, request: pb.GetReplicasRequest, context: Context
    ) -> AsyncGenerator[pb.Replicas, None]:
        """Stream a group of local replicas to a peer; see blobs.proto."""
        _check_group(request.digests)
        local = self._member.blobs.local
        refs = [stat.ref for stat in map(local.stat, request.digests) if stat]
        if sum(ref.size_bytes for ref in refs if is_packable(ref)) > 2 * GROUP_BYTES:
            raise InvalidRequest("blob group exceeds the size limit")
        blobs = await local.load_for_peer(request.digests)
        async with aclosing(local.send(blobs, current_principal().node)) as chunks:
            async for chunk in chunks:
                yield encode_chunk(chunk)

    @rpc_handler
    @_send_keepalives(pb.GetBlobResponse())
    async def Get(
        self, request: pb.GetBlobRequest, context: Context
    ) -> AsyncGenerator[pb.GetBlobResponse, None]:
        """Stream a blob from this node or from a location; see blobs.proto."""
        digest = check_digest(request.digest)
        if not await self._is_known(digest, context):
            async with aclosing(self._proxy_download(pb.GetBlobRequest(digest=digest))) as responses:
                async for response in responses:
                    yield response
            return
        if request.accepts_file and await self._prepare_file(digest):
            yield pb.GetBlobResponse(as_file=True)
            return
        sizer = self._member.blobs.local.frame_size_for(context.peer())
        now_s = asyncio.get_running_loop().time

        def frame_bytes() -> int:
            share_bytes = DOWNLOAD_BUDGET_BYTES // self._download_count
            return min(sizer.frame_bytes(now_s()), max(MIN_FRAME_BYTES, share_bytes))

        self._download_count += 1
        try:
            async with aclosing(await self._member.blobs.fetcher.open(digest)) as frames:
                size_bytes = frames.ref.size_bytes
                while frame := await frames.read(frame_bytes()):
                    yield pb.GetBlobResponse(size_bytes=size_bytes, data=frame)
                    size_bytes = 0
                    sizer.record(len(frame), now_s())
        finally:
            self._download_count -= 1

    @rpc_handler
    async def GetGroup(self, request: pb.GetGroupRequest, context: Context) -> pb.GetGroupResponse:
        """Return small blobs from this node or from their locations; see blobs.proto."""
        _check_group(request.digests)
        blobs = self._member.blobs
        records = filter(None, map(blobs.directory.record, map(check_digest, request.digests)))
        sizes = {record.ref.digest: record.ref.size_bytes for record in records}
        _check_group_bytes(sum(sizes.values()))
        return pb.GetGroupResponse(contents=(await blobs.fetcher.read(sizes)).values())

    async def _prepare_file(self, digest: str) -> bool:
        """Fetch a blob if necessary, and return whether a client on this machine can copy its file."""
        blobs = self._member.blobs
        await blobs.fetcher.ensure_local(digest)
        stat = blobs.local.stat(digest)
        return stat is not None and blobs.local.passes_as_file(stat.ref)

    def _is_local(self, digest: str) -> bool:
        return self._member.blobs.local.stat(digest) is not None

    async def _is_known(self, digest: str, context: Context) -> bool:
        """Return whether this node has the blob or knows its locations. If not, the caller must query the leader.

        Raises:
            BlobNotFound: this node is the leader, and the blob is not in the directory.
        """
        if self._is_local(digest) or self._member.blobs.directory.record(digest) is not None:
            return True
        if self._member.forwarder.leader() is not None and not was_forwarded(context):
            return False
        await self._member.node.read_barrier(timeout=remaining_s(context))
        if self._member.blobs.directory.record(digest) is None:
            raise self._not_found(digest)
        return True

    def _not_found(self, digest: str) -> BlobNotFound:
        """Build the error for a blob that is not in the directory."""
        if is_missing_from_backup(self._member.state, digest):
            return NotInBackup(
                f"blob {digest[:12]} is not in the restored backup",
                hint="rerun the task that produced it, or copy it from the old cluster",
            )
        return BlobNotFound(f"blob {digest[:12]} not found", hint="raftctl blob list")

    async def _proxy_download(self, request: pb.GetBlobRequest) -> AsyncGenerator[pb.GetBlobResponse, None]:
        """Proxy a download through the leader, whose directory may be more recent."""
        stream = self._member.forwarder.stream_from_leader(GET, request, Purpose.BLOBS)
        async with aclosing(stream) as responses:
            async for response in responses:
                yield pb.GetBlobResponse.FromString(response)

    @rpc_handler
    async def Stat(self, request: pb.StatBlobRequest, context: Context) -> pb.StatBlobResponse:
        """Return a blob's size and locations; see blobs.proto."""
        if not request.name:
            check_digest(request.digest)
        elif current_principal().role is AccessRole.WORKER:
            raise InvalidRequest("workers can read blobs only by digest")
        # A stale read is good enough for a node locating a replica. Clients need a linearizable read, or they could see
        # a blob that they have just removed.
        if current_principal().node and (cached := self._stat_locally(request)) is not None:
            return cached
        response = await self._stat_on_leader(request, context)
        response.local = self._is_local(response.blob.digest)
        return response

    @on_leader(idempotent=True)
    async def _stat_on_leader(self, request: pb.StatBlobRequest, context: Context) -> pb.StatBlobResponse:
        await self._member.node.read_barrier(timeout=remaining_s(context))
        if (response := self._stat_locally(request)) is not None:
            return response
        alias = self._member.state.blob_names.get(request.name)
        if request.name and (alias is None or alias.removed):
            raise BlobNotFound(f"blob name {request.name!r} not found", hint="raftctl blob list")
        raise self._not_found(request.digest if alias is None else alias.digest)

    def _stat_locally(self, request: pb.StatBlobRequest) -> pb.StatBlobResponse | None:
        """Look up the requested blob in the local applied state."""
        digest = request.digest
        if request.name:
            alias = self._member.state.blob_names.get(request.name)
            if alias is None or alias.removed:
                return None
            digest = alias.digest
        record = self._member.blobs.directory.record(digest)
        return None if record is None else self._encode_row(queries.blob_row(self._member.state, record))

    def _encode_row(self, row: queries.BlobRow) -> pb.StatBlobResponse:
        record = row.record
        return pb.StatBlobResponse(
            blob=encode_ref(record.ref),
            locations=record.locations,
            unreadable=record.unreadable,
            local=self._is_local(record.ref.digest),
            names=() if current_principal().role is AccessRole.WORKER else row.names,
            ref_count=row.ref_count,
        )

    @rpc_handler
    async def List(self, request: pb.ListBlobsRequest, context: Context) -> pb.ListBlobsResponse:
        """Return a page of blobs; see blobs.proto."""
        if not re.fullmatch(r"[0-9]{0,9}", request.page_token):
            raise InvalidRequest(f"invalid page token {request.page_token[:80]!r}")
        await self._member.node.read_barrier(timeout=remaining_s(context))
        state = self._member.state
        voters = blob_replication.live_voters(state, self._member.cluster_clock.now_ms())
        page = queries.list_blobs(
            state,
            after=request.page_token,
            limit=min(request.page_size or DEFAULT_PAGE, MAX_PAGE),
            unused=request.unused,
            name_prefix=request.name_prefix,
            locations=blob_replication.under_replicated(state, voters) if request.under_replicated else None,
        )
        blobs = [self._encode_row(row) for row in page.blobs]
        unavailable = [blob for blob in blobs if blob.ref_count and blob.locations == blob.unreadable]
        if request.under_replicated and unavailable:
            await self._add_tasks(unavailable)
        return pb.ListBlobsResponse(blobs=blobs, next_page_token=page.next_after)

    async def _add_tasks(self, blobs: Sequence[pb.StatBlobResponse]) -> None:
        """Fill in the tasks that reference these blobs. There is no reverse index, so this scans all tasks."""
        task_ids = {blob_key(blob.blob.digest): blob.task_ids for blob in blobs}
        for tasks in self._member.state.tasks.freeze():
            for task in map(as_task, tasks.values()):
                for key in task_ids.keys() & referenced_blobs(task):
                    if len(task_ids[key]) < MAX_LISTED_TASKS:
                        task_ids[key].append(task_name(task.id))
            await asyncio.sleep(0)

    # --- names and deletion -------------------------------------------------------------------------------------

    @rpc_handler
    @on_leader()
    async def Name(self, request: pb.NameBlobRequest, context: Context) -> pb.NameBlobResponse:
        """Assign a name to a blob; see blobs.proto."""
        command = NameBlob(check_blob_name(request.name), check_digest(request.digest))
        reply = await self._execute(command, context)
        assert isinstance(reply, Named), f"unexpected reply to NameBlob: {reply!r}"
        return pb.NameBlobResponse(blob=encode_ref(reply.ref))

    @rpc_handler
    async def Remove(self, request: pb.RemoveBlobsRequest, context: Context) -> pb.RemoveBlobsResponse:
        """Remove the given names and unreferenced blobs; see blobs.proto."""
        return await self._remove(request, context)

    @on_leader()
    async def _remove(self, request: pb.RemoveBlobsRequest, context: Context) -> pb.RemoveBlobsResponse:
        digests = tuple(map(check_digest, request.digests))
        refcounts = self._member.state.indexes.blob_refcounts
        for digest in digests:
            if count := refcounts.get(blob_key(digest)):
                raise Rejected(
                    f"{count} tasks and names refer to blob {digest[:12]}",
                    hint="remove its names, or wait for the tasks to finish and purge the failed ones",
                )
        # Use a single entry: after a leader change between two entries, the whole request would be retried.
        removals: list[Command] = [*map(RemoveBlobName, request.names), DeleteBlobs(digests, immediate=True)]
        names = filter(None, map(self._member.state.blob_names.get, request.names))
        cleanup = DeleteBlobs(tuple(name.digest for name in names if not name.removed), immediate=True)
        *replies, _ = await self._member.node.propose([*removals, cleanup], timeout=remaining_s(context))
        return pb.RemoveBlobsResponse(removed_count=sum(map(_removed_count, replies)))

    async def write_barrier(self) -> None:
        """Wait until every previously proposed command is either applied locally or can never commit.

        Raises:
            RaftdError: there is no leader or no quorum.
        """
        await self._remove(pb.RemoveBlobsRequest(), local_context())
        await self._member.node.read_barrier(timeout=DEFAULT_DEADLINE_S)

    # --- verify and repair --------------------------------------------------------------------------------------

    @rpc_handler
    @_send_keepalives(pb.VerifyBlobResponse())
    async def Verify(
        self, request: pb.VerifyBlobRequest, context: Context
    ) -> AsyncGenerator[pb.VerifyBlobResponse, None]:
        """Verify the local replica and repair it if necessary; see blobs.proto."""
        digest, blobs, name = check_digest(request.digest), self._member.blobs, self._member.local.name
        record = await blobs.directory.latest_record(digest)
        if record is None or name not in record.locations:
            raise BlobNotFound(f"{name} has no replica of blob {digest[:12]}")
        if not (was_intact := await blobs.local.is_intact(digest)):
            if failures := await blobs.repairer.pin_replicas([record]):
                if blobs.local.is_unreadable(digest):
                    raise BlobUnreadable(f"the replica on {name} is unreadable", hint=UNREADABLE_HINT)
                raise BlobNotFound(f"the replica on {name} is corrupt, and {failures[digest]}")
            log.warning("repaired the corrupt or missing local replica of blob %s", digest[:12])
        yield pb.VerifyBlobResponse(was_intact=was_intact)

    @rpc_handler
    @_send_keepalives(pb.PinReplicasResponse())
    async def PinReplicas(
        self, request: pb.PinReplicasRequest, context: Context
    ) -> AsyncGenerator[pb.PinReplicasResponse, None]:
        """Verify or fetch a group of blobs; see blobs.proto."""
        _check_group(request.blobs)
        failures: dict[str, str] = {}
        for group in split_groups(
            BlobRecord(decode_ref(row.blob), tuple(row.locations), unreadable=tuple(row.unreadable))
            for row in request.blobs
        ):
            failures |= await self._member.blobs.repairer.pin_replicas(group)
        yield pb.PinReplicasResponse(failures=failures)

    @rpc_handler
    async def DropReplicas(
        self, request: pb.DropReplicasRequest, context: Context
    ) -> pb.DropReplicasResponse:
        """Remove the calling member from the blobs' locations; see blobs.proto."""
        _check_group(request.digests)
        name = self._member.members.name_of(current_principal().store_id)
        await self._execute(DropReplicas(name, tuple(map(check_digest, request.digests))), context)
        return pb.DropReplicasResponse()

    @rpc_handler
    async def SetUnreadable(
        self, request: pb.SetUnreadableRequest, context: Context
    ) -> pb.SetUnreadableResponse:
        """Record whether the calling member's replicas are unreadable; see blobs.proto."""
        _check_group(request.digests)
        name = self._member.members.name_of(current_principal().store_id)
        digests = tuple(map(check_digest, request.digests))
        await self._execute(SetUnreadable(name, digests, request.unreadable), context)
        return pb.SetUnreadableResponse()

    async def report_replicas(self, report: ReplicaReport) -> None:
        """See ``raftd.blobs.protocols.ReportReplicas``."""
        # Avoid ``on_leader``: during a ``PinReplicas``, it would forward the requester's principal instead of ours.
        if (leader := self._member.forwarder.leader()) is None:
            await self._execute(report, local_context())
            return
        request: Message
        if isinstance(report, DropReplicas):
            method, request = DROP_REPLICAS, pb.DropReplicasRequest(digests=report.digests)
        else:
            method = SET_UNREADABLE
            request = pb.SetUnreadableRequest(digests=report.digests, unreadable=report.unreadable)
        try:
            await self._member.peer_client.unary(
                leader, method, request.SerializeToString(), DEFAULT_DEADLINE_S
            )
        except RpcFailed as failure:
            raise failure.error() from None


def _check_group(blobs: Sized) -> None:
    if len(blobs) > GROUP_COUNT:
        raise InvalidRequest(f"a group has at most {GROUP_COUNT} blobs, not {len(blobs)}")


def _check_group_bytes(size_bytes: int) -> None:
    if size_bytes > SMALL_BLOB_BYTES:
        raise PayloadTooLarge(
            f"a group has at most {SMALL_BLOB_BYTES} bytes, not {size_bytes}", hint="use Put or Get"
        )


def _removed_count(reply: Reply) -> int:
    if isinstance(reply, Rejection):
        raise reply.to_error()
    assert isinstance(reply, Affected), f"unexpected reply to the removal of a blob: {reply!r}"
    return reply.count


def _require_header(first: pb.PutRequest | None) -> pb.PutRequest:
    """Validate and return the first message of a put."""
    if first is None or not first.HasField("header"):
        raise InvalidRequest("a Put stream must begin with a header")
    if not first.header.digest and not first.header.size_bytes:
        # A cancelled upload can look complete. Without a digest or size, a truncated blob would be stored.
        raise InvalidRequest("a Put header requires a digest or size", hint="set size_bytes in the header")
    return first


async def _read_chunks(first: Chunk, rest: AsyncIterator[pb.Replicas] | None) -> AsyncIterator[Chunk]:
    """Yield the chunks of a ``PutReplicas`` stream."""
    yield first
    if rest is not None:
        async for request in rest:
            yield decode_chunk(request)


async def _read_frames(first: pb.PutRequest, requests: AsyncIterator[pb.PutRequest]) -> AsyncIterator[bytes]:
    """Yield the data frames of a ``Put`` stream."""
    if data := _check_frame(first):
        yield data
    async for request in requests:
        if request.HasField("header"):
            raise InvalidRequest("duplicate header in a Put stream")
        yield _check_frame(request)


def _check_frame(request: pb.PutRequest) -> bytes:
    data = request.data  # protobuf copies the bytes on every access
    if len(data) > MAX_FRAME_BYTES:
        raise PayloadTooLarge(
            f"frame of {len(data)} bytes exceeds the limit of {MAX_FRAME_BYTES}", hint="send smaller frames"
        )
    return data
