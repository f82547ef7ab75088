"""Attach: the leader's end of the stream to one executor. ``raftd.leader.attach.manager`` handles the messages."""

from __future__ import annotations

from collections.abc import AsyncIterator

from raftd.codec.attach_messages import DOWN, decode_up
from raftd.errors import InvalidRequest, PeerUnreachable
from raftd.leader.attach.session import MAX_PER_MESSAGE
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import Context
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import current_principal
from raftd.scheduler.state.attach import AttachDown, AttachUp
from raftd.services.member_service import ServingMember
from raftd.wire.stream import respond


async def serve_executor(
    member: ServingMember, requests: AsyncIterator[pb.AttachUp], context: Context
) -> None:
    """Serve one stream until it ends; see docs/internals/attach.md.

    Both ends rely on every message. So a simulated cut of the network never drops single ones: it ends the stream.
    """
    peer = current_principal()
    partition_message = f"the network between {peer.node} and the leader is cut"

    async def incoming() -> AsyncIterator[AttachUp]:
        async for request in requests:
            if member.faults.drops_from(peer.node):
                raise PeerUnreachable(partition_message)
            if (
                peer.role is AccessRole.WORKER
                and request.HasField("hello")
                and request.hello.role != "worker"
            ):
                raise InvalidRequest(f"{peer.node} has the certificate of a worker, but claims another role")
            if len(request.ended) > MAX_PER_MESSAGE:  # to convert 100,000 of them would block the leader
                raise InvalidRequest(f"{peer.node} reports more than {MAX_PER_MESSAGE} ends in one message")
            yield decode_up(request, peer.node, peer.store_id)

    async def write(message: AttachDown) -> None:
        if member.faults.drops_to(peer.node):
            raise PeerUnreachable(partition_message)
        await respond(context, DOWN.to_message(message))

    await context.send_initial_metadata(())
    await member.leadership.sessions.serve(incoming(), write, peer.invitation)
