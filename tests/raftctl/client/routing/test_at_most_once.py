"""Every mutating request takes effect at most once, even if its response is delayed or lost."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
from grpc import ChannelConnectivity

from raftctl.client import admin_steps, diagnostics
from raftctl.client.async_client import AsyncClient
from raftd import errors
from raftd.pb import admin_pb2, blobs_pb2, scheduler_pb2
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.support.waiting import eventually

DIGEST = "ab" * 32

SENT_ONCE: dict[str, Callable[[AsyncClient], Awaitable[object]]] = {
    "AddMember": lambda client: admin_steps.add_member(client, "n9", "ab", "127.0.0.1:1"),
    "PromoteMember": lambda client: admin_steps.promote_member(client, "n1"),
    "RemoveMember": lambda client: admin_steps.remove_member(client, "n1"),
    "TransferLeadership": lambda client: client.admin.transfer_leadership("n2"),
    "TakeSnapshot": lambda client: diagnostics.take_snapshot(client, "n1"),
    "SetEligibility": lambda client: client.admin.set_eligibility("n1", "ready"),
    "SetLabels": lambda client: client.admin.set_labels("n1", remove=["gpu"]),
    "DeclareDead": lambda client: client.admin.declare_dead("w1"),
    "DeleteNode": lambda client: admin_steps.delete_node(client, "w1"),
    "Invite": lambda client: client.admin.invite("anna", "viewer"),
    "RevokeInvitation": lambda client: client.admin.revoke("anna"),
    "RotateKey": admin_steps.rotate_key,
    "SetSettings": lambda client: client.admin.set_settings({"max_queue": 7}),
    "SetPaused": lambda client: client.pause("t1"),
    "SetPriority": lambda client: client.set_priority("t1", priority=5),
    "Signal": lambda client: client.signal("t1", "INT"),
    "Purge": lambda client: client.purge(older_than=1),
    "Name": lambda client: client.blobs.name(DIGEST, "data"),
    "Remove": lambda client: client.blobs.remove("data"),
}
"""Requests that are never retried, because a retry could undo another client's later change."""

REPEATED = {
    **dict.fromkeys(
        ("Submit", "SubmitGraph", "Retry", "Run"),
        "the cluster knows the request id and creates nothing twice",
    ),
    "Cancel": "an ended task never runs again, so there is nothing that a repetition could undo",
    **dict.fromkeys(
        (
            *(
                "KeepAlive",
                "Put",
                "PutReplicas",
                "Record",
                "ReplicateOutput",
                "Verify",
                "DeclareWaiting",
                "Attach",
            ),
            *("AckOutput", "DropReplicas", "SetUnreadable"),
        ),
        "it reports a fact: that a program runs, where data is stored, or what a client has",
    ),
    **dict.fromkeys(
        ("PinReplicas", "RenewReplicas", "Decommission"), "it only verifies, keeps and adds copies"
    ),
    "StopInterpreters": "an executor that was shut down needs no interpreter again",
    "HandOffOutput": "output that arrives twice is stored once",
    "IssueCertificate": "a worker that joins again gets the same answer",
    "RecordBackup": "a repetition only shows the event twice",
    "UpdateKeys": "a node never goes back to an earlier step",
}
"""Mutating requests that are safe to retry, with the reason."""

READS = (
    "Get GetTask GetJob ListJobs List ListTasks Status "
    "Explain GetDemand Watch Logs NodeInfo Members WatchMembers GetSettings "
    "Stat GetReplicas ListInvitations WatchRaft ReadRaftLog ListAttempts Backup WhoAmI Stack ResolveName"
)


def test_every_request_is_known_here() -> None:
    """Decide for each new RPC whether a client may repeat it."""
    modules = ((scheduler_pb2, "Scheduler"), (admin_pb2, "Admin"), (blobs_pb2, "Blobs"))
    found = {
        method.name for module, name in modules for method in module.DESCRIPTOR.services_by_name[name].methods
    }
    assert found == {*SENT_ONCE, *REPEATED, *READS.split()}


@pytest.mark.cluster(2)
async def test_a_change_is_not_sent_again_if_its_answer_is_lost(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        for name, send in SENT_ONCE.items():
            method = f"Blob{name}" if name in ("Name", "Remove") else name
            cluster.fail_rpcs(method, Failure("", "connection reset"))
            with pytest.raises(errors.Unavailable):
                await send(client)
            assert cluster.rpc_count(method) == 1, method


@pytest.mark.cluster(3)
async def test_a_change_goes_to_another_node_if_the_first_one_refuses_the_connection(
    cluster: ThreadedCluster,
) -> None:
    """The node has answered a moment ago, so the client does not check it first."""
    async with make_client(cluster) as client:
        await client.admin.settings()
        cluster.stop("n1")
        cluster.lead("n2")
        channel = client._sender.router.stubs(cluster.nodes["n1"].address)._control
        await eventually(lambda: channel.get_state() is not ChannelConnectivity.READY, 30, "it is closed")
        await client.admin.set_settings({"max_queue": 7})
        assert cluster.rpc_count("SetSettings") == 1
