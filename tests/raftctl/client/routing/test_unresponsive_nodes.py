"""Nodes that keep the connection open but never respond."""

from __future__ import annotations

import asyncio

import pytest

from raftctl.client.async_client import AsyncClient
from raftctl.discovery.endpoints import Endpoints
from tests.raftctl.harness.cluster import CERTIFICATES, ThreadedCluster
from tests.raftd.transport.streams import TcpProxy


@pytest.mark.ci
async def test_output_is_followed_on_a_new_connection_after_silence(cluster: ThreadedCluster) -> None:
    """Takes 13 s: gRPC sends a ping after 10 s, and closes the connection if there is no answer for 3 s."""
    node = cluster.nodes["n1"]
    cluster.submit()
    cluster.write("t1", b"one\n")
    detour = TcpProxy()
    await detour.start(int(node.address.rpartition(":")[2]))
    try:
        endpoints = Endpoints((("n1", f"127.0.0.1:{detour.port}"),), cluster.token, CERTIFICATES)
        async with AsyncClient(endpoints) as client, asyncio.timeout(45):
            lines = client.logs("t1", follow=True)
            assert (await anext(lines)).data == b"one\n"
            detour.blackhole()
            cluster.write("t1", b"two\n")
            assert (await anext(lines)).data == b"two\n"
    finally:
        await detour.stop()
