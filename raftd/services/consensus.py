"""Receives Raft's messages and snapshots from other nodes, checks their sender, and passes them to the node's loop.

This module also refuses copies of data directories: senders that lack the latest start that this node knows of their
store (``raftd.storage.starts``).

Messages are also accepted from senders that this node does not know as members: its list of members may be old (the
paper, §6), and a node that is just joining has none. The Raft core accepts requests from any sender, but replies only
from members.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Protocol
from zlib import crc32

from raftd.codec.digest import DIGEST, StateDigest
from raftd.codec.peer import decode_announcement, decode_batch
from raftd.errors import DeadlinePassed, InvalidRequest, PeerUnreachable, StoreRemoved
from raftd.pb import consensus_pb2 as pb
from raftd.pb.consensus_pb2_grpc import ConsensusServicer
from raftd.pb.scheduler_pb2 import ConnectRequest
from raftd.raft.messages import InstallSnapshot, Message
from raftd.raft.types import NodeId
from raftd.services.certified import required_keys
from raftd.services.status import Context, remaining_s, served
from raftd.storage.errors import StorageFailed
from raftd.storage.starts import Start, Starts
from raftd.transport.admission import Identity, Stores
from raftd.transport.base import CallerIdentity, LocalNode, RemoteNode, caller_identity, hex_id
from raftd.transport.connection import Connection, ConnectionServer
from raftd.transport.faults import FaultTable
from raftd.transport.peer import CHUNK_BYTES

if TYPE_CHECKING:  # slow to import
    from raftd.services.signing_keys import SigningKeys

IDLE_S = 30.0
"""If the sender of a snapshot is silent for this long, the partial snapshot is deleted."""

LEAVING_S = 1.0
"""If a sender is removed while its connection is open, its messages are still accepted for this long."""


class Intake(Protocol):
    """Writes one incoming snapshot."""

    async def write(self, data: bytes) -> None:
        """Append the next bytes."""

    async def finish(self) -> None:
        """Pass the complete snapshot to the Raft core."""

    async def abort(self) -> None:
        """Delete an incomplete snapshot. Does nothing after ``finish``."""


class SnapshotIntake(Protocol):
    """Receives snapshots (``raftd.node.snapshots.Snapshots``)."""

    def begin(self, announcement: InstallSnapshot) -> Intake:
        """Start to receive a snapshot."""


class ReadIndices(Protocol):
    """Confirms that this node leads (``raftd.node.node.Node``)."""

    async def read_index(self, *, timeout: float, reader: NodeId) -> int:
        """Return the index that the state of ``reader`` must have applied to answer a linearizable read."""


class Records(Stores, Protocol):
    """The stores (data directories of nodes) that this node knows, and their incarnations (start numbers)."""

    def latest_incarnation(self, name: str, store_id: NodeId) -> int:
        """Return the highest incarnation (start number) that this store has registered under this name; 0 if none."""

    @property
    def removed_stores(self) -> frozenset[NodeId]:
        """The stores that were removed from the cluster."""

    def known_members(self) -> Sequence[RemoteNode]:
        """Return the members of the cluster, this node included."""
        ...

    def knowledge(self, name: str, store_id: NodeId) -> object:
        """Return a value that changes when this node learns something new about a store.

        As long as the value is the same, the store need not be checked again.
        """


class ConsensusService(ConsensusServicer):
    """Receives what peers send.

    Args:
        local: this node.
        stores: the members, the removed stores, and the registered incarnations.
        starts: the latest start of every other store.
        faults: the injected network faults.
        deliver: receives the messages in order (``Node.deliver``).
        learn: receives the address of each sender (``Network.learn``).
        snapshots: receives snapshots.
        reads: confirms that this node leads, so that a follower can answer a read.
        compare: takes the digest of another member's state, and returns that of this node (``Comparison.receive``).
        connections: accepts the connections for Raft's messages.
        signing_keys: the keys that sign certificates; None if the cluster is not encrypted.
        stream_ended: called with the store id of a sender whose connection has ended.
        idle_s: how long the sender of a snapshot may be silent.
    """

    def __init__(
        self,
        *,
        local: LocalNode,
        stores: Records,
        starts: Starts,
        faults: FaultTable,
        deliver: Callable[[Sequence[Message]], None],
        learn: Callable[[RemoteNode], None],
        snapshots: SnapshotIntake,
        reads: ReadIndices,
        compare: Callable[[NodeId, StateDigest], StateDigest],
        connections: ConnectionServer,
        signing_keys: SigningKeys | None = None,
        stream_ended: Callable[[NodeId], None] = lambda _: None,
        idle_s: float = IDLE_S,
    ) -> None:
        self._local = local
        self._stores = stores
        self._starts = starts
        self._identity = Identity(local, stores)
        self._signing_keys = signing_keys
        self._faults = faults
        self._deliver = deliver
        self._learn = learn
        self._snapshots = snapshots
        self._reads = reads
        self._compare = compare
        self._connections = connections
        self._stream_ended = stream_ended
        self._idle_s = idle_s

    @served
    async def Stream(  # type: ignore[override]  # gRPC also takes a coroutine that writes, which the stubs omit
        self, request: ConnectRequest, context: Context
    ) -> None:
        """Receive batches until the connection ends; see consensus.proto."""
        sender = caller_identity(context.invocation_metadata() or ())
        # Read the known start first. The sender creates its header later, from its data directory. So the header lacks
        # this start only if the directory is an old copy, and not because the header was delayed.
        known = self._latest_start(sender.name, sender.store_id)
        async with self._connections.accept(context, known.number) as connection:
            accepts = partial(self._accepts, sender.store_id, known)
            incoming = _Incoming(connection, accepts, self._knowledge, self._take)
            try:
                await connection.ended
            finally:
                self._stream_ended(sender.store_id)
        if incoming.error is not None:
            raise incoming.error

    def _accepts(self, caller: NodeId, known: Start, header: pb.PeerHeader) -> bool:
        """Check the sender of a batch, and record its start.

        Return False if this node has heard of another start of the store since the call began. If the sender still
        runs, it connects again, and must show that start.

        Args:
            caller: the store that has opened the connection. In an encrypted cluster, its certificate has shown this.
            known: the start that the sender had to show: the latest one when the call began.
            header: the header of the batch, which names the sender.
        """
        sender = self._check_identity(caller, header)
        if _lacks(header, known):
            self._identity.refuse_copy(
                f"the data directory of {_describe_sender(header)} at {header.sender_address} is an old copy, or was "
                f"created again: it lacks a start that {self._local.name} knows (incarnation {known.incarnation})"
            )
        latest = self._latest_start(sender.name, sender.store_id)
        if _lacks(header, latest):
            return False
        if header.incarnation_is_latest:
            number = header.sender_start if header.HasField("shown_start") else latest.number
            try:
                self._starts.note(sender.store_id, Start(header.sender_incarnation, number))
            except StorageFailed as error:
                # If this node answered without a record, and then restarted, it would not know of this start.
                why = f"{self._local.name} cannot record the start of {_describe_sender(header)}: {error.message}"
                raise PeerUnreachable(why) from error
        self._identity.note(sender)
        # Remember the sender's address, because the member list may have an old one. A member that has moved cannot
        # register its new address before it knows the leader, and the leader cannot reach it at the old address.
        self._learn(RemoteNode(sender.name, sender.store_id, header.sender_address))
        return True

    def _knowledge(self, header: pb.PeerHeader) -> object:
        """Return a value that changes whenever ``_accepts`` may give another result."""
        store_id = header.sender_store_id
        return self._stores.knowledge(header.sender_name, store_id), self._starts.latest(store_id)

    def _take(self, header: pb.PeerHeader, messages: Sequence[Message]) -> None:
        for message in messages:
            _check_sender(message, header)
        if not self._faults.drops_from(header.sender_name):
            self._deliver(messages)

    @served
    async def InstallSnapshot(
        self, request_iterator: AsyncIterator[pb.SnapshotChunk], context: Context
    ) -> pb.SnapshotReceived:
        """Receive one snapshot; see consensus.proto. An interrupted transfer leaves no files."""
        chunks = aiter(request_iterator)
        first = await self._next(chunks)
        if first is None:
            raise InvalidRequest("the snapshot has no chunks")
        # This call has no ticket. The sender shows its start on its connection for messages.
        caller = caller_identity(context.invocation_metadata() or ())
        if not self._accepts(caller.store_id, Start(), first.header):
            raise PeerUnreachable(
                f"this snapshot is not from the latest known start of {first.header.sender_name}"
            )
        announcement = _announcement(first)
        size_bytes = announcement.snapshot.size_bytes
        intake = self._snapshots.begin(announcement)
        try:
            offset = 0
            while (chunk := await self._next(chunks)) is not None:
                _check_chunk(chunk, offset, size_bytes)
                await intake.write(chunk.data)
                offset += len(chunk.data)
            if self._faults.drops_from(first.header.sender_name):
                # While a test cuts the network, this node drops the messages of the stream, but still sees its end. So
                # the snapshot may be incomplete.
                raise PeerUnreachable(
                    f"{first.header.sender_name} was cut off from this node before it had sent its snapshot"
                )
            if offset != size_bytes:
                raise InvalidRequest(f"the stream ends after {offset} of {size_bytes} bytes of a snapshot")
            await intake.finish()
        finally:
            await intake.abort()
        return pb.SnapshotReceived()

    async def _next(self, chunks: AsyncIterator[pb.SnapshotChunk]) -> pb.SnapshotChunk | None:
        try:
            async with asyncio.timeout(self._idle_s):
                return await anext(chunks, None)
        except TimeoutError:
            raise DeadlinePassed(
                f"the sender of a snapshot has sent nothing for {self._idle_s:.0f} s", try_="send it again"
            ) from None

    @served
    async def GetReadIndex(self, request: pb.ReadIndexRequest, context: Context) -> pb.ReadIndexResponse:
        """Confirm that this node leads, for a read on a follower; see consensus.proto."""
        reader = caller_identity(context.invocation_metadata() or ())
        self._identity.check(reader)
        index = await self._reads.read_index(timeout=remaining_s(context), reader=reader.store_id)
        return pb.ReadIndexResponse(index=index)

    @served
    async def CompareStates(self, request: pb.StateDigest, context: Context) -> pb.StateDigest:
        """Exchange the digests of the replicated state with another member; see consensus.proto."""
        sender = caller_identity(context.invocation_metadata() or ())
        self._identity.check(sender)
        return DIGEST.to_message(self._compare(sender.store_id, DIGEST.from_message(request)))

    @served
    async def GetLatestStart(
        self, request: pb.LatestStartRequest, context: Context
    ) -> pb.LatestStartResponse:
        """Return the latest start of a store that this node knows; see consensus.proto."""
        known = self._stores.known_members()
        name = next((member.name for member in known if member.store_id == request.store_id), "")
        return latest_start_response(
            self._latest_start(name, request.store_id), known, self._stores.removed_stores
        )

    @served
    async def ShareKeys(self, request: pb.ShareKeysRequest, context: Context) -> pb.ShareKeysResponse:
        """Store the keys that sign certificates; see consensus.proto."""
        required_keys(self._signing_keys).accept(request)
        return pb.ShareKeysResponse()

    def _latest_start(self, name: str, store_id: NodeId) -> Start:
        """Return the latest start of a store that this node has heard of, or that has registered in the log."""
        heard = self._starts.latest(store_id)
        return Start(max(heard.incarnation, self._stores.latest_incarnation(name, store_id)), heard.number)

    def _check_identity(self, caller: NodeId, header: pb.PeerHeader) -> CallerIdentity:
        """Return the sender in a header. Refuse it if it is not the caller, or does not belong to the cluster."""
        if header.sender_store_id != caller:
            self._identity.refuse(
                f"store {hex_id(caller)} sends messages in the name of {_describe_sender(header)}"
            )
        sender = CallerIdentity(
            header.sender_name, header.sender_store_id, header.cluster_id, header.receiver_store_id
        )
        self._identity.check(sender)
        if sender.store_id == self._local.store_id:
            self._identity.refuse(
                f"{sender.name} uses the same store as this node, {hex_id(sender.store_id)}: one of the two data "
                "directories is a copy"
            )
        return sender


class _Incoming:
    """Receives the batches of one connection.

    The first batch has a header that identifies the sender. A later batch has a header only if the header has changed.
    The sender is checked again only if the header or this node's knowledge about the sender has changed. Checking every
    batch took 5 to 7 % of a busy node's time.

    Args:
        connection: is closed if the sender is refused or has restarted.
        accepts: checks the sender. Returns False if the connection must end. If the sender must be refused, raises the
            reason.
        knowledge: returns a value that changes whenever ``accepts`` may give another result.
        take: receives the batches.

    Attributes:
        error: the reason if the sender was refused, otherwise None.
    """

    def __init__(
        self,
        connection: Connection,
        accepts: Callable[[pb.PeerHeader], bool],
        knowledge: Callable[[pb.PeerHeader], object],
        take: Callable[[pb.PeerHeader, Sequence[Message]], None],
    ) -> None:
        self._connection = connection
        self._accepts = accepts
        self._knowledge = knowledge
        self._take = take
        self._header = pb.PeerHeader()
        self._checked: object = None
        self._is_leaving = False
        """Whether the sender was removed while the connection was open."""
        self._has_ended = False
        self.error: Exception | None = None
        connection.receive = self._receive

    def _receive(self, frame: bytes) -> None:
        if self._has_ended:
            return
        try:
            header, messages = decode_batch(frame)
            if header is not None:
                self._header, self._checked = header, None
            if self._is_leaving or self._is_accepted():
                self._take(self._header, messages)
            else:
                self._end(None)
        except Exception as error:
            self._end(error)

    def _is_accepted(self) -> bool:
        """Return False if the connection must end.

        Check the sender again only if this node has learned something new about it.
        """
        if self._checked is not None and self._knowledge(self._header) == self._checked:
            return True
        try:
            if not self._accepts(self._header):
                return False
        except StoreRemoved as error:
            if self._checked is None:
                raise
            # Accept the sender's messages for a moment longer. The sender may be the leader: its last messages announce
            # that it was removed, and then tell another node to start an election.
            self._is_leaving = True
            asyncio.get_running_loop().call_later(LEAVING_S, self._end, error)
        self._checked = self._knowledge(self._header)
        return True

    def _end(self, error: Exception | None) -> None:
        self.error = error
        self._has_ended = True
        self._connection.close()


def latest_start_response(
    start: Start, members: Iterable[RemoteNode], removed: Iterable[NodeId]
) -> pb.LatestStartResponse:
    """Return the answer to ``GetLatestStart``."""
    known = [pb.KnownMember(name=one.name, store_id=one.store_id, address=one.address) for one in members]
    return pb.LatestStartResponse(
        incarnation=start.incarnation, start=start.number, members=known, removed_stores=removed
    )


def _describe_sender(header: pb.PeerHeader) -> str:
    return f"{header.sender_name} (store {hex_id(header.sender_store_id)})"


def _lacks(header: pb.PeerHeader, start: Start) -> bool:
    """Return whether the sender has not shown that its data directory contains this start of its store.

    The incarnations are compared, too, because the log has no numbers of starts, and version 0.2.0 records none. Still
    older versions do not send their latest incarnation. For them, the result is always False.
    """
    if header.HasField("shown_start") and start.number not in (0, header.sender_start, header.shown_start):
        return True
    return header.incarnation_is_latest and header.sender_incarnation < start.incarnation


def _announcement(chunk: pb.SnapshotChunk) -> InstallSnapshot:
    if not chunk.announcement:
        raise InvalidRequest("the first chunk of a snapshot must have the announcement")
    message = decode_announcement(chunk.announcement)
    _check_sender(message, chunk.header)
    return message


def _check_sender(message: Message, header: pb.PeerHeader) -> None:
    """Refuse a message in the name of another store than that in the header, which was checked."""
    if message.sender != header.sender_store_id:
        raise InvalidRequest(
            f"{_describe_sender(header)} sends a message in the name of store {hex_id(message.sender)}"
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
