"""The dashboard requests no more from the leader than it displays."""

import pytest

from raftctl import AsyncClient
from raftctl.client import diagnostics
from raftctl.dashboard import logs
from raftd.spec.arrays import ArrayRange
from tests.raftctl.dashboard.fake_subscriber import open_feed
from tests.raftctl.harness.cluster import ThreadedCluster


async def test_status_request_covers_only_unfinished_jobs(cluster: ThreadedCluster) -> None:
    cluster.submit(1, ArrayRange(0, 0))
    cluster.submit(1, ArrayRange(0, 1))
    cluster.finish_task("t1")
    cluster.finish_task("t2")
    async with open_feed(cluster) as (_, subscribe):
        subscriber = subscribe()
        await subscriber.read_until(lambda: subscriber.state is not None, "the state")

    assert subscriber.state is not None
    assert [job["id"] for job in subscriber.state["jobs"] if job["eta"] is not None] == [2]
    assert {request.recent_count for request in cluster.requests("Status")} == {1}


async def test_feed_follows_log_with_one_read(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.dashboard.feed.MAX_LOG_INTERVAL_S", None)
    async with open_feed(cluster) as (_, subscribe):
        subscriber = subscribe()
        await subscriber.read_until(lambda: "n1" in subscriber.logs, "the log")
        cluster.submit()
        index = cluster.index
        await subscriber.read_until(lambda: subscriber.logs["n1"]["commit_index"] >= index, "the new entry")

    assert cluster.nodes["n1"].rpc_counts["ReadRaftLog"] == 1


@pytest.mark.cluster(2)
@pytest.mark.parametrize("change", ["append", "election", "stale info"])
@pytest.mark.parametrize("tail_length", [2, logs.TAIL_LENGTH])
async def test_tail_from_node_info_matches_log(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, change: str, tail_length: int
) -> None:
    monkeypatch.setattr(logs, "TAIL_LENGTH", tail_length)
    cluster.pause_scheduling()
    async with AsyncClient(cluster.endpoints) as client:
        info = await diagnostics.node_info(client, "n1")
        cluster.submit()
        previous = await logs.read_logs(client, ["n1"], (), {}, {})
        if change == "election":
            cluster.make_leader("n2")
            cluster.make_leader("n1")
        cluster.submit()
        if change != "stale info":
            info = await diagnostics.node_info(client, "n1")

        tails = await logs.read_logs(client, ["n1"], (), previous, {"n1": info})
        assert tails == await logs.read_logs(client, ["n1"], (), {}, {})
