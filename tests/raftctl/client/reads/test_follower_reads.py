"""A follower read fails instead of hanging when no node responds."""

from __future__ import annotations

import asyncio

import pytest

from raftctl.client.connection import get_connection
from raftd import errors
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import ThreadedCluster


async def test_read_fails_when_only_node_is_down(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        reads = get_connection(client).follower
        assert await reads.newest_jobs(count=1) == ()
        cluster.stop("n1")
        with pytest.raises(errors.NodeUnreachable, match="unreachable"):
            async with asyncio.timeout(30):
                await reads.newest_jobs(count=1)
