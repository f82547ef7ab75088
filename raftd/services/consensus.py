"""Receives Raft's messages and snapshots from other nodes, and passes them to the node's loop.

Before a handler runs, the server has checked who calls. This module refuses copies of data directories: senders
that lack the latest start that this node knows of their store (``raftd.storage.start_history``).

Messages are also accepted from senders that this node does not know as members: its list of members may be old (the
paper, §6), and a node that is just joining has none. The Raft core accepts requests from any sender, but replies only
from members.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from zlib import crc32

from raftd.codec.raft_messages import ANNOUNCEMENT, decode_message
from raftd.codec.state_digest import DIGEST
from raftd.errors import DeadlinePassed, InvalidRequest, PeerUnreachable, StoreRemoved
from raftd.node.snapshots import registered_incarnations
from raftd.pb import consensus_pb2 as pb
from raftd.pb.consensus_pb2_grpc import ConsensusServicer
from raftd.raft.messages import InstallSnapshot, Message
from raftd.raft.types import NodeId
from raftd.rpc.grpc_status import Context, remaining_s, rpc_handler
from raftd.rpc.principal import Principal, current_principal
from raftd.services.member_service import MemberService, ServingMember
from raftd.storage.errors import StorageFailed
from raftd.storage.start_history import Start
from raftd.transport.admission import Admission
from raftd.transport.channels import RemoteNode, hex_id
from raftd.transport.raft_sender import BATCHES_PER_RECEIPT, needs_receipt
from raftd.transport.snapshot_sender import CHUNK_BYTES
from raftd.wire.stream import respond

IDLE_TIMEOUT_S = 30.0
"""If the sender of a snapshot is silent for this long, the partial snapshot is deleted."""

REMOVAL_GRACE_S = 1.0
"""If a sender is removed while its stream is open, its messages are still accepted for this long."""


class ConsensusService(MemberService, ConsensusServicer):
    """Receives what peers send."""

    def __init__(self, member: ServingMember) -> None:
        super().__init__(member)
        self._starts = member.directory.starts
        self._admission = Admission(member.local, member.members)
        self._recovered = registered_incarnations(member.directory.recovered.entries)
        """The highest incarnation of each store in the log at this node's start. The log is applied only later."""

    @rpc_handler
    async def Stream(  # type: ignore[override]  # gRPC also takes a coroutine that writes, which the stubs omit
        self, request_iterator: AsyncIterator[pb.RaftBatch], context: Context
    ) -> None:
        """Receive batches until the stream ends; see consensus.proto."""
        sender = current_principal()
        self._admission.log_if_unknown(
            sender.node, sender.store_id, self._member.members.store_of(sender.node)
        )
        # Read the known start first. The sender creates its headers later, from its data directory. So a header lacks
        # this start only if the directory is an old copy, and not because the header was delayed.
        known = self._latest_start(sender.node, sender.store_id)
        await respond(context, pb.Receipt(known_start=known.number))
        batches = _with_receipts(request_iterator, context)
        try:
            async for batch in batches:
                if not self._accept_start(sender, batch.header, known):
                    return
                self._deliver(sender, batch)
                # A stream stays open for days, and the sender may have been removed since it was opened.
                self._admission.check_store(sender.node, sender.store_id)
                # The member list may have an old address. A member that has moved cannot register its new address
                # before it knows the leader, and the leader cannot reach it at the old address.
                self._member.network.learn(RemoteNode(sender.node, sender.store_id, batch.header.address))
        except StoreRemoved:
            # Accept the sender's messages for a moment longer. The sender may be the leader: its last messages announce
            # that it was removed, and then tell another node to start an election.
            with suppress(TimeoutError):
                async with asyncio.timeout(REMOVAL_GRACE_S):
                    async for batch in batches:
                        self._deliver(sender, batch)
            raise
        finally:
            self._member.network.connection_lost(sender.store_id)

    def _accept_start(self, sender: Principal, header: pb.PeerHeader, known: Start) -> bool:
        """Record the start of a sender, or refuse the sender if its data directory is a copy.

        Return False if this node has heard of another start of the store since the call began. If the sender still
        runs, it opens another stream, and must show that start.

        Args:
            known: the start that the sender had to show: the latest one when the call began.
        """
        if sender.store_id == self._member.local.store_id:
            self._admission.reject(
                f"{sender.node} uses the same store as this node, {hex_id(sender.store_id)}: one of the two data "
                "directories is a copy"
            )
        if _is_missing_start(header, known):
            self._admission.reject_stale_copy(
                f"the data directory of {_describe(sender)} at {header.address} is an old copy, or was created again: "
                f"it lacks a start that {self._member.local.name} knows (incarnation {known.incarnation})"
            )
        if _is_missing_start(header, self._latest_start(sender.node, sender.store_id)):
            return False
        try:
            self._starts.record(sender.store_id, Start(header.incarnation, header.start))
        except StorageFailed as error:
            # If this node answered without a record, and then restarted, it would not know of this start.
            text = (
                f"{self._member.local.name} cannot record the start of {_describe(sender)}: {error.message}"
            )
            raise PeerUnreachable(text) from error
        return True

    def _deliver(self, sender: Principal, batch: pb.RaftBatch) -> None:
        messages = [decode_message(message) for message in batch.messages]
        for message in messages:
            _check_sender(message, sender)
        if not self._member.faults.drops_from(sender.node):
            self._member.node.loop.deliver(messages)

    @rpc_handler
    async def InstallSnapshot(
        self, request_iterator: AsyncIterator[pb.SnapshotChunk], context: Context
    ) -> pb.SnapshotReceived:
        """Receive one snapshot; see consensus.proto. An interrupted transfer leaves no files."""
        chunks = aiter(request_iterator)
        first = await self._next_chunk(chunks)
        if first is None:
            raise InvalidRequest("the snapshot has no chunks")
        # The sender has already shown the known start on its stream for messages.
        sender = current_principal()
        announcement = _parse_announcement(first)
        if not self._accept_start(sender, first.header, Start()):
            raise PeerUnreachable(f"this snapshot is not from the latest known start of {sender.node}")
        _check_sender(announcement, sender)
        size_bytes = announcement.snapshot.size_bytes
        receiver = self._member.snapshots.begin(announcement)
        try:
            offset = 0
            while (chunk := await self._next_chunk(chunks)) is not None:
                _check_chunk(chunk, offset, size_bytes)
                await receiver.write(chunk.data)
                offset += len(chunk.data)
            if offset != size_bytes:
                raise InvalidRequest(f"the stream ends after {offset} of {size_bytes} bytes of a snapshot")
            await receiver.finish()
        finally:
            await receiver.abort()
        return pb.SnapshotReceived()

    async def _next_chunk(self, chunks: AsyncIterator[pb.SnapshotChunk]) -> pb.SnapshotChunk | None:
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                return await anext(chunks, None)
        except TimeoutError:
            raise DeadlinePassed(
                f"the sender of a snapshot has sent nothing for {IDLE_TIMEOUT_S:.0f} s", try_="send it again"
            ) from None

    @rpc_handler
    async def GetReadIndex(self, request: pb.ReadIndexRequest, context: Context) -> pb.ReadIndexResponse:
        """Confirm that this node leads, for a read on a follower; see consensus.proto."""
        index = await self._member.node.read_index(
            timeout=remaining_s(context), reader=current_principal().store_id
        )
        return pb.ReadIndexResponse(index=index)

    @rpc_handler
    async def CompareStates(self, request: pb.StateDigest, context: Context) -> pb.StateDigest:
        """Exchange the digests of the replicated state with another member; see consensus.proto."""
        return DIGEST.to_message(
            self._member.consistency.receive(current_principal().store_id, DIGEST.from_message(request))
        )

    @rpc_handler
    async def GetLatestStart(
        self, request: pb.LatestStartRequest, context: Context
    ) -> pb.LatestStartResponse:
        """Return the latest start of a store that this node knows; see consensus.proto."""
        members = self._member.members
        start = self._latest_start(members.name_of(request.store_id), request.store_id)
        return latest_start_response(start, members.remotes(), self._member.state.removed_stores)

    def _latest_start(self, name: str, store_id: NodeId) -> Start:
        """Return the latest start of a store that this node has heard of, or that has registered in the log."""
        seen, node = self._starts.latest(store_id), self._member.state.nodes.get(name)
        applied = node.incarnation if node is not None and node.store_id == store_id else 0
        return Start(max(seen.incarnation, applied, self._recovered.get(store_id, 0)), seen.number)


async def _with_receipts(
    batches: AsyncIterator[pb.RaftBatch], context: Context
) -> AsyncIterator[pb.RaftBatch]:
    """Yield the batches of a stream, and send the receipts for which its sender waits."""
    count = 0
    async for batch in batches:
        yield batch
        count += needs_receipt(batch.messages)
        if count == BATCHES_PER_RECEIPT:
            count = 0
            await respond(context, pb.Receipt())


def latest_start_response(
    start: Start, members: Iterable[RemoteNode], removed: Iterable[NodeId]
) -> pb.LatestStartResponse:
    """Return the answer to ``GetLatestStart``."""
    known = [pb.KnownMember(name=node.name, store_id=node.store_id, address=node.address) for node in members]
    return pb.LatestStartResponse(
        incarnation=start.incarnation, start=start.number, members=known, removed_stores=removed
    )


def _describe(sender: Principal) -> str:
    return f"{sender.node} (store {hex_id(sender.store_id)})"


def _is_missing_start(header: pb.PeerHeader, start: Start) -> bool:
    """Return whether the sender has not shown that its data directory contains this start of its store.

    The incarnations are compared, too, because the log has no numbers of starts.
    """
    return start.number not in (0, header.start, header.shown_start) or header.incarnation < start.incarnation


def _parse_announcement(chunk: pb.SnapshotChunk) -> InstallSnapshot:
    if not chunk.HasField("announcement"):
        raise InvalidRequest("the first chunk of a snapshot must have the announcement")
    try:
        return ANNOUNCEMENT.from_message(chunk.announcement)
    except ValueError as error:
        raise InvalidRequest(f"the members in a snapshot are invalid: {error}") from None


def _check_sender(message: Message, sender: Principal) -> None:
    """Refuse a message in the name of another store than the caller."""
    if message.sender != sender.store_id:
        raise InvalidRequest(
            f"{_describe(sender)} sends a message in the name of store {hex_id(message.sender)}"
        )


def _check_chunk(chunk: pb.SnapshotChunk, offset: int, size_bytes: int) -> None:
    if chunk.offset != offset:
        raise InvalidRequest(f"a chunk of a snapshot has offset {chunk.offset}, but {offset} must come next")
    if crc32(chunk.data) != chunk.crc32:
        raise InvalidRequest(f"a chunk at offset {offset} of a snapshot has a bad checksum")
    if not 0 < len(chunk.data) <= CHUNK_BYTES:
        raise InvalidRequest(
            f"a chunk of {len(chunk.data)} bytes at offset {offset} of a snapshot; the limit is {CHUNK_BYTES}"
        )
    if offset + len(chunk.data) > size_bytes:
        raise InvalidRequest(f"a snapshot is longer than the {size_bytes} bytes that were announced")
