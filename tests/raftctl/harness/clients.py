"""Creates and configures SDK clients for a `ThreadedCluster`."""

from __future__ import annotations

from raftctl.api.async_client import AsyncClient
from raftctl.api.sync_client import Client
from tests.raftctl.harness.cluster import ThreadedCluster


def make_client(cluster: ThreadedCluster, timeout_s: float = 10.0) -> AsyncClient:
    """Return a client of the cluster. Use it with ``async with``."""
    return AsyncClient(cluster.endpoints, timeout=timeout_s)


def shorten_timeouts(client: Client, unreachable_timeout_s: float) -> None:
    """Shorten a connected client's timeouts. Starting out with them could fail the first RPC on a busy machine."""
    client._connection.sender.timeout_s = 0.1
    client._submitter.session.driver.stream.outages.timeout_s = unreachable_timeout_s
