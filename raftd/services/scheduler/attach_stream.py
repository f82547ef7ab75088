"""The leader's side of an executor's Attach stream. ``raftd.leader.attach.manager`` handles the messages."""

from __future__ import annotations

from collections.abc import AsyncIterator

from raftd.codec.attach_messages import DOWN, decode_up
from raftd.errors import InvalidRequest, PeerUnreachable
from raftd.leader.attach.session import MAX_PER_MESSAGE
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import Context
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import current_principal
from raftd.scheduler.attach.messages import AttachDown, AttachUp
from raftd.services.member_service import ServingMember
from raftd.wire.stream import respond


async def serve_executor(
    member: ServingMember, requests: AsyncIterator[pb.AttachUp], context: Context
) -> None:
    """Serve one stream until it closes; see docs/internals/scheduler.md.

    The protocol assumes reliable delivery, so an injected partition breaks the stream instead of dropping messages.
    """
    peer = current_principal()
    is_worker = peer.role is AccessRole.WORKER
    partition_message = f"{peer.node} is partitioned from the leader"

    async def incoming() -> AsyncIterator[AttachUp]:
        async for request in requests:
            if member.faults.drops_from(peer.node):
                raise PeerUnreachable(partition_message)
            if is_worker and request.HasField("hello") and request.hello.role != "worker":
                raise InvalidRequest(f"{peer.node} has a worker certificate but claims another role")
            if len(request.finished) > MAX_PER_MESSAGE:  # decoding 100,000 results would stall the leader
                raise InvalidRequest(
                    f"{peer.node} reported more than {MAX_PER_MESSAGE} outcomes in one message"
                )
            yield decode_up(request, peer.node, peer.store_id)

    async def write(message: AttachDown) -> None:
        if member.faults.drops_to(peer.node):
            raise PeerUnreachable(partition_message)
        await respond(context, DOWN.to_message(message))

    await context.send_initial_metadata(())
    await member.leadership.sessions.serve(incoming(), write, peer.invitation)
