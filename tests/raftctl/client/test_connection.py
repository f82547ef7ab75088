"""The connection that the clients and the executor share."""

import gc
import weakref

from raftctl import AsyncClient, Submission
from raftctl.client.connection import get_connection
from tests.raftctl.harness.cluster import ThreadedCluster


async def test_connection_does_not_keep_client_alive(cluster: ThreadedCluster) -> None:
    client = AsyncClient(cluster.endpoints)
    connection = get_connection(client)
    reference = weakref.ref(client)
    try:
        await client.submit(Submission("noop"))
        del client
        gc.collect()
        assert reference() is None
    finally:
        await connection.close()
