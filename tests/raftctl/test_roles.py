"""The role permission matrix on real nodes, both at the leader and through a forwarding follower."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor

from raftd.errors import PermissionDenied
from raftd.pb import admin_pb2, blobs_pb2, consensus_pb2, scheduler_pb2
from raftd.rpc import permissions
from raftd.transport.channels import VERSION_KEY, LocalNode, Metadata, RemoteNode, rpc_metadata
from raftd.wire.stream import WRITE_FAILED
from tests.raftctl.harness.cluster import CLUSTER_ID, ThreadedCluster
from tests.raftd.services.servers import channel_to, node_channel
from tests.support.certificates import member_node

CALLS: dict[str, MethodDescriptor] = {
    f"{service.name}/{method.name}": method
    for module in (admin_pb2, blobs_pb2, consensus_pb2, scheduler_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


def calls(**by_service: str) -> set[str]:
    return {f"{service}/{name}" for service, names in by_service.items() for name in names.split()}


# These sets say what each role needs. They are written by role, and must not be derived from the product's table.
VIEWER = calls(
    Scheduler="GetTask GetJob ListTasks ListJobs ResolveName "
    "ListAttempts Status Explain GetDemand Watch Logs WhoAmI",
    Admin="NodeInfo Members WatchMembers WatchRaft ReadRaftLog",
    Blobs="Get Stat",
)
SUBMITTER = VIEWER | calls(
    Scheduler="Submit SubmitGraph Run Retry Cancel Purge SetPriority SetPaused Signal Stack "
    "AckOutput KeepAlive "
    "StopInterpreters",
    Blobs="Put Record Name",
)
OF_ATTEMPTS = calls(Scheduler="DeclareWaiting")
OF_NODES = calls(
    Scheduler="Attach ReplicateOutput",
    Admin="IssueCertificate",
    Blobs="PutReplicas GetReplicas RenewReplicas",
)
OF_MEMBERS = {call for call in CALLS if call.startswith("Consensus/")} | calls(
    Scheduler="HandOffOutput", Admin="UpdateKeys", Blobs="PinReplicas DropReplicas SetUnreadable"
)
OPERATOR = set(CALLS) - OF_ATTEMPTS - OF_NODES - OF_MEMBERS
EXPECTED = {
    "a stranger": set(),
    "viewer": VIEWER,
    "submitter": SUBMITTER,
    "operator": OPERATOR,
    "the cluster's token": OPERATOR,
    "attempt": SUBMITTER | OF_ATTEMPTS,
    "new worker": calls(Admin="IssueCertificate"),
    "worker": OF_NODES | calls(Admin="NodeInfo WatchMembers", Blobs="Get Stat Record"),
    "member": set(CALLS) - OF_ATTEMPTS - calls(Admin="IssueCertificate"),
}

REQUESTS = {
    "Admin/TransferLeadership": admin_pb2.TransferLeadershipRequest(target="nobody").SerializeToString(),
    "Admin/RotateKey": admin_pb2.RotateKeyRequest(certificates="do not begin").SerializeToString(),
}
"""All other requests are empty. Most handlers reject them as invalid, which proves that they were authorized."""


async def is_allowed(channel: grpc.aio.Channel, name: str, metadata: Metadata) -> bool:
    """Return whether an RPC passes authorization."""
    call: Any = channel.stream_stream(f"/raftd.v2.{name}")(metadata=metadata, timeout=30)
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # the call has been refused already
        if not CALLS[name].client_streaming or name == "Blobs/Put":
            await call.write(REQUESTS.get(name, b""))
        await call.done_writing()
        if await call.read() is not grpc.aio.EOF:
            call.cancel()
            return True
    if await call.details() == WRITE_FAILED:  # gRPC sometimes reports this instead of the reason of a refusal
        return await is_allowed(channel, name, metadata)
    return await call.code() not in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)


async def allowed_calls(caller: str | LocalNode, node: RemoteNode) -> set[str]:
    """Return the RPCs that a node authorizes for a token or a peer."""
    if isinstance(caller, str):
        opened, metadata = channel_to(node.address, caller), {}
    else:
        opened, metadata = node_channel(caller, node.address), dict(rpc_metadata(caller, node))
    pairs = tuple({**metadata, VERSION_KEY: "0.0.1"}.items())
    async with opened as channel:
        return {name for name in CALLS if await is_allowed(channel, name, pairs)}


def test_each_call_has_a_row() -> None:
    assert permissions.PERMISSIONS.keys() == CALLS.keys()


@pytest.mark.parametrize("role", permissions.AccessRole)
def test_a_call_without_a_row_is_refused(role: permissions.AccessRole) -> None:
    with pytest.raises(PermissionDenied, match="no role may"):
        permissions.check_role(role, "/raftd.v2.Admin/Forgotten")


@pytest.mark.cluster(2)
async def test_each_role_may_make_its_calls_and_no_others(cluster: ThreadedCluster) -> None:
    cluster.submit(owner="anna")
    callers: dict[str, str | LocalNode] = {
        "a stranger": "",
        **{role: cluster.invite(role, role).token for role in ("viewer", "submitter", "operator")},
        "the cluster's token": cluster.token,
        "attempt": cluster.start("t1").credentials["RAFTCTL_TOKEN"],
        "new worker": cluster.invite("farm", "worker").token,
        "worker": cluster.start_worker("w1").serving.local,
        "member": member_node(CLUSTER_ID, 77, "n77"),
    }
    for name in ("n1", "n2"):
        node = RemoteNode(name, int(cluster.nodes[name].store_id, 16), cluster.nodes[name].address)
        for role, caller in callers.items():
            assert await allowed_calls(caller, node) == EXPECTED[role], (name, role)
