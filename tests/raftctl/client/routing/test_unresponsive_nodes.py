"""Nodes that keep the connection open but never respond."""

from __future__ import annotations

import asyncio

import pytest

from raftctl.client.async_client import AsyncClient
from raftctl.discovery.endpoints import Endpoints
from tests.raftctl.harness.cluster import CERTIFICATES, ThreadedCluster
from tests.raftd.transport.streams import TcpProxy


@pytest.mark.ci
async def test_log_stream_reconnects_after_blackhole(cluster: ThreadedCluster) -> None:
    """Takes 13 s: gRPC sends a ping after 10 s, and closes the connection if there is no response for 3 s."""
    node = cluster.nodes["n1"]
    cluster.submit()
    cluster.write_output("t1", b"one\n")
    proxy = TcpProxy()
    _, _, node_port = node.address.rpartition(":")
    await proxy.start(int(node_port))

    try:
        endpoints = Endpoints((("n1", f"127.0.0.1:{proxy.port}"),), cluster.token, CERTIFICATES)
        async with AsyncClient(endpoints) as client, asyncio.timeout(45):
            chunks = client.logs("t1", follow=True)
            assert (await anext(chunks)).data == b"one\n"

            proxy.blackhole()
            cluster.write_output("t1", b"two\n")
            assert (await anext(chunks)).data == b"two\n"
    finally:
        await proxy.stop()
