"""Tests for the client that a node uses to send RPCs to its peers.

A host is a real gRPC server around fake services: n1 with store id 1 by default, or n2 with ``number=2``.
``faults.set_blocked`` takes the (sender, receiver) links that this host treats as partitioned.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd import __version__, errors
from raftd.transport.channels import RemoteNode
from raftd.transport.peer_client import Purpose, RpcFailed
from tests.raftd.services.servers import (
    CLUSTER,
    make_host,
    serving,
)


async def test_rpc_to_stopped_node_raises_peer_unreachable(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    stopped_host = make_host(tmp_path, number=2)
    async with serving(stopped_host):
        remote = stopped_host.remote  # the server stops at the end of this block
    with pytest.raises(errors.PeerUnreachable, match="n2"):
        await host.peer_client.unary(remote, "/raftd.v2.Admin/NodeInfo", request=b"", timeout=10)
    with pytest.raises(errors.PeerUnreachable, match="n2"):
        async for _ in host.peer_client.stream(
            remote, "/raftd.v2.Scheduler/Watch", request=b"", purpose=Purpose.LOGS, timeout=10
        ):
            pass
    await host.peer_client.close()


async def test_partition_in_either_direction_blocks_rpcs(tmp_path: Path) -> None:
    host, peer = make_host(tmp_path), make_host(tmp_path, number=2)
    async with serving(host, peer):
        method = "/raftd.v2.Admin/NodeInfo"
        await host.peer_client.unary(peer.remote, method, request=b"", timeout=10)
        for link in (("n1", "n2"), ("n2", "n1")):
            host.faults.set_blocked([link])
            with pytest.raises(errors.PeerUnreachable, match="partitioned"):
                await host.peer_client.unary(peer.remote, method, request=b"", timeout=10)
        host.faults.heal()
        await host.peer_client.unary(peer.remote, method, request=b"", timeout=10)


async def test_partition_aborts_open_peer_stream(tmp_path: Path) -> None:
    host, peer = make_host(tmp_path), make_host(tmp_path, number=2)
    async with serving(host, peer):
        peer.scheduler.gate.clear()  # Watch pauses after its first response
        responses = host.peer_client.stream(
            peer.remote, "/raftd.v2.Scheduler/Watch", request=b"", purpose=Purpose.LOGS, timeout=10
        )
        await anext(responses)
        peer.faults.set_blocked([("n2", "n1")])
        peer.scheduler.gate.set()
        with pytest.raises(RpcFailed) as exc_info:
            await anext(responses)
        assert isinstance(exc_info.value.error(), errors.PeerUnreachable)


async def test_peer_metadata_identifies_sender_and_receiver(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    metadata = dict(host.peer_client.metadata(RemoteNode("n2", store_id=2, address="h:1"), ("more", "x")))
    assert metadata == {
        "raftd-cluster": f"{CLUSTER:016x}",
        "raftd-from": "n1",
        "raftd-from-store": f"{1:016x}",
        "raftd-to-store": f"{2:016x}",
        "raftd-version": __version__,
        "more": "x",
    }
