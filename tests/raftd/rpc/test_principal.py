"""Tests for the principal that RPC handlers see.

A caller can claim a user name (``USER_KEY``) or a whole principal (``PRINCIPAL_KEY``) in its metadata. ``channel_to``
authenticates with the cluster token, and ``node_channel`` with a node's certificate. Comparisons ignore
``Principal.key``, which identifies the cluster's signing key.
"""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote

from msgspec.structs import replace

from raftd.pb import admin_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminServicer, AdminStub
from raftd.rpc.authentication.token_auth import MAX_USER_CHARS
from raftd.rpc.grpc_status import Context
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal, current_principal
from raftd.transport.channels import USER_KEY, rpc_metadata
from raftd.transport.peer_client import PRINCIPAL_KEY
from tests.raftd.rpc.callers import ATTEMPT, N2
from tests.raftd.services.servers import CLUSTER, channel_to, empty_servicer, make_host, node_channel, serving
from tests.support.certificates import worker_node


class RecordingAdmin(empty_servicer("Admin", AdminServicer)):  # type: ignore[misc]  # dynamic base class
    """Records the principal of the latest RPC."""

    principal: Principal | None = None

    async def NodeInfo(self, request: pb.NodeInfoRequest, context: Context) -> pb.NodeInfoResponse:
        self.principal = current_principal()
        return pb.NodeInfoResponse()


async def test_cluster_token_holder_chooses_name_but_not_role(tmp_path: Path) -> None:
    admin = RecordingAdmin()
    host = make_host(tmp_path, admin=admin)
    metadata = ((USER_KEY, quote("ä" * 1000)), (PRINCIPAL_KEY, Principal(AccessRole.MEMBER).to_header()))
    async with serving(host), channel_to(host.address) as channel:
        await AdminStub(channel).NodeInfo(pb.NodeInfoRequest(), metadata=metadata)
    assert admin.principal is not None
    assert replace(admin.principal, key="") == Principal(AccessRole.OPERATOR, "ä" * MAX_USER_CHARS)


async def test_only_members_can_forward_a_principal(tmp_path: Path) -> None:
    forwarded = Principal(AccessRole.ATTEMPT, user="t17", owner="änna", attempt=ATTEMPT)
    # The member n2 is believed. The worker stays who its certificate says it is, including the invitation id.
    worker_principal = Principal(AccessRole.WORKER, invitation="0" * 32, node="w9", store_id=9)
    cases = [(N2, forwarded), (worker_node(CLUSTER, store_id=9, name="w9"), worker_principal)]
    admin = RecordingAdmin()
    host = make_host(tmp_path, admin=admin)

    async with serving(host):
        for node, expected in cases:
            claims = ((PRINCIPAL_KEY, forwarded.to_header()), (USER_KEY, "ben"))
            async with node_channel(node, host.address) as channel:
                metadata = (*rpc_metadata(node, host.remote), *claims)
                await AdminStub(channel).NodeInfo(pb.NodeInfoRequest(), metadata=metadata)
            assert admin.principal is not None
            assert replace(admin.principal, key="") == expected
