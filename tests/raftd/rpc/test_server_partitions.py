"""Tests for how the gRPC server enforces injected network partitions.

The host is the real server of node n1 around fake services. ``peer_metadata()`` identifies the caller as n2.
``faults.set_blocked`` replaces the set of blocked (sender, receiver) links.
"""

from __future__ import annotations

from pathlib import Path

import grpc

from raftd.pb import blobs_pb2, scheduler_pb2
from raftd.pb.admin_pb2 import NodeInfoRequest
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from tests.raftd.rpc.callers import N2, N3, peer_metadata
from tests.raftd.services.servers import (
    channel_to,
    make_host,
    node_channel,
    rpc_error_code,
    rpc_failure,
    serving,
)
from tests.support.waiting import eventually


async def test_partition_blocks_peer_but_not_clients(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with (
        serving(host),
        node_channel(N2, host.address) as channel,
        node_channel(N3, host.address) as n3_channel,
        channel_to(host.address) as client_channel,
    ):
        admin = AdminStub(channel)
        await admin.NodeInfo(NodeInfoRequest(), metadata=peer_metadata())

        for link in (("n2", "n1"), ("n1", "n2")):
            host.faults.set_blocked([link])
            code, trailing = await rpc_failure(admin.NodeInfo(NodeInfoRequest(), metadata=peer_metadata()))
            assert code == grpc.StatusCode.UNAVAILABLE
            assert trailing["raftd-error"] == "peer_unreachable"
            # Clients and other peers are unaffected.
            await AdminStub(client_channel).NodeInfo(NodeInfoRequest())
            await AdminStub(n3_channel).NodeInfo(NodeInfoRequest(), metadata=peer_metadata("n3", store_id=3))

        host.faults.heal()
        await admin.NodeInfo(NodeInfoRequest(), metadata=peer_metadata())


async def test_rpc_executes_if_only_response_path_is_blocked(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    host.node.set_leader(1, is_self=True)
    async with serving(host), node_channel(N2, host.address) as channel:
        submit = SchedulerStub(channel).Submit
        host.faults.set_blocked([("n2", "n1")])  # the request is lost
        await rpc_failure(submit(scheduler_pb2.SubmitRequest(), metadata=peer_metadata()))
        assert host.scheduler.response_count == 0

        host.faults.set_blocked([("n1", "n2")])  # the response is lost
        await rpc_failure(submit(scheduler_pb2.SubmitRequest(), metadata=peer_metadata()))
        assert host.scheduler.response_count == 1


async def test_partition_aborts_upload_and_download_streams(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    async with serving(host), node_channel(N2, host.address) as channel:
        host.scheduler.gate.clear()  # Watch pauses after its first response
        watch = SchedulerStub(channel).Watch(scheduler_pb2.WatchRequest(), metadata=peer_metadata())
        assert isinstance(await watch.read(), scheduler_pb2.WatchResponse)
        put = BlobsStub(channel).Put(metadata=peer_metadata())
        await put.write(blobs_pb2.PutRequest())
        await eventually(lambda: host.blobs.frame_count, timeout_s=10, what="the first frame")

        host.faults.set_blocked([("n1", "n2"), ("n2", "n1")])
        host.scheduler.gate.set()
        assert await rpc_error_code(watch.read()) == "peer_unreachable"
        await put.write(blobs_pb2.PutRequest())
        assert await rpc_error_code(put.read()) == "peer_unreachable"
        assert host.blobs.frame_count == 1
