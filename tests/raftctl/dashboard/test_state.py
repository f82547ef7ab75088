"""The cluster state that the dashboard displays."""

from raftctl.dashboard.state import dump_state
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.arrays import ArrayRange
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import ThreadedCluster


async def test_job_has_no_eta_after_a_retry(cluster: ThreadedCluster) -> None:
    cluster.submit(array=ArrayRange(1, 3))
    cluster.finish_task("t1")
    cluster.finish_task("t2", pb.TASK_STATE_FAILED)
    async with make_client(cluster) as client:

        async def has_eta() -> bool:
            view = await client._internal.cluster.view()
            job = await client.job("j1")
            state = dump_state(view, [job], await client.whoami())
            return state["jobs"][0]["eta"] is not None

        assert await has_eta()
        await client.retry("j1")
        assert not await has_eta()
