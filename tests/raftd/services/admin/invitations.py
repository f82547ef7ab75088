"""Creates invitations through the Admin service."""

from __future__ import annotations

from raftd.pb import admin_pb2 as pb
from tests.raftd.services.members import GrpcMember


async def invite(node: GrpcMember, name: str = "anna", role: str = "viewer") -> str:
    request = pb.InviteRequest(name=name, role=role, duration_ms=60_000)
    response: pb.InviteResponse = await node.admin.Invite(request)
    return response.token
