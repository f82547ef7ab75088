"""The executor's end of the Attach stream to the leader.

``raftd.executor.attach_loop`` handles the messages, and ``raftd.services.scheduler.attach_stream`` is the other end.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import grpc

from raftd.codec.attach_messages import DOWN, UP
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.scheduler.state.attach import AttachDown, AttachUp
from raftd.transport.channels import Metadata, RemoteNode
from raftd.transport.peer_client import PeerClient, wrap_rpc_error
from raftd.wire.stream import Stream


class GrpcAttachStream:
    """One stream to a leader, on a connection of its own (``raftd.executor.config.GrpcAttachStream``).

    When the stream has ended, ``send`` and ``receive`` raise a ``RaftdError`` whose type says why, for example
    ``IncarnationLost``.

    Args:
        check: raises an error if the leader has been proved by a signing key that may not be valid any more.
    """

    def __init__(self, channel: grpc.aio.Channel, metadata: Metadata, check: Callable[[], None]) -> None:
        self._check = check
        self._channel = channel
        self._stream = Stream(SchedulerStub(channel).Attach(metadata=metadata))

    async def send(self, message: AttachUp) -> None:
        """Send one message, and wait if the leader is slow."""
        self._check()
        try:
            await self._stream.write(UP.to_message(message))
        except grpc.aio.AioRpcError as error:
            raise wrap_rpc_error(error).error() from None

    async def receive(self) -> AttachDown:
        """Return the next message. Raises ``UnknownFormat`` if this version cannot read it."""
        try:
            message = await self._stream.read()
        except grpc.aio.AioRpcError as error:
            raise wrap_rpc_error(error).error() from None
        self._check()
        return DOWN.from_message(message)

    async def close(self) -> None:
        """End the stream. Idempotent."""
        self._stream.call.cancel()
        await self._channel.close()


class GrpcAttachTransport:
    """Connects the executor to leaders (``raftd.executor.config.GrpcAttachTransport``)."""

    def __init__(self, client: PeerClient) -> None:
        self._client = client

    async def connect(self, leader_name: str, address: str) -> GrpcAttachStream:
        """Open a stream to the leader. Raises ``PeerUnreachable`` if it cannot be reached."""
        leader, tls = RemoteNode(leader_name, 0, address), self._client.local.tls
        check = partial(tls.check_keys, *tls.keys)
        channel = await self._client.open_connected(leader, bulk=False)
        return GrpcAttachStream(channel, self._client.metadata(leader), check)
