"""The message feed from a cluster to the dashboard."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import msgspec
import pytest

from raftctl.client.routing import timeouts
from raftctl.dashboard import feed as feeds
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Purge
from raftd.spec.arrays import ArrayRange
from tests.raftctl.dashboard.fake_page import TIMEOUT_S, open_feed, submit
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.support.waiting import eventually


async def test_later_jobs_do_not_hide_an_unfinished_one(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_JOBS", 1)
    cluster.submit(2, ArrayRange(0, 0))
    cluster.end("t2")
    async with open_feed(cluster) as (_, open_page):
        page = open_page()
        await page.read_until(lambda: page.state is not None and len(page.state["jobs"]) == 2, "both jobs")


async def test_the_connection_of_an_idle_page_is_not_silent(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "KEEPALIVE_S", 0.01)
    async with (
        open_feed(cluster) as (feed, _),
        asyncio.timeout(TIMEOUT_S),
        aclosing(feed.messages()) as messages,
    ):
        while msgspec.json.decode(await anext(messages))["type"] != "alive":
            continue


async def test_pages_that_open_during_changes_miss_nothing_and_see_nothing_twice(
    cluster: ThreadedCluster,
) -> None:
    async with open_feed(cluster) as (_, open_page):
        ids = submit(cluster, 40)
        first = open_page()
        await first.wait_for_snapshots(2)
        pages = [first]
        for position, task_id in enumerate(ids):
            cluster.end(task_id)
            if position % 10 == 5:
                # Open a page while the latest changes are on their way.
                known = position - 4
                await first.wait_for_finished(known)
                pages.append(open_page())
                await pages[-1].wait_for_snapshots(1)
        for page in pages:
            await page.wait_for_finished(len(ids))
            assert page.finished == {int(one[1:]): 1 for one in ids}
        assert [page.starts for page in pages] == [2, 1, 1, 1, 1]


@pytest.mark.cluster(2)
async def test_all_pages_share_one_watch_of_a_follower(cluster: ThreadedCluster) -> None:
    async with open_feed(cluster) as (_, open_page):
        pages = [open_page() for _ in range(3)]
        [task_id] = submit(cluster, 1)
        for page in pages:
            await page.wait_for_snapshots(1)
        cluster.end(task_id, pb.TASK_STATE_FAILED, reason="exit code 3")
        for page in pages:
            await page.wait_for_finished(1)
            assert (page.titles, page.failed) == ({1: "noop"}, {1: "exit code 3"})
        await eventually(lambda: cluster.watch_stream_count() == 1, TIMEOUT_S, "one watch for all pages")
        assert cluster.nodes["n1"].calls["Watch"] == 0, "n1 is the leader"
        for page in pages:
            await page.close()
        await eventually(
            lambda: cluster.watch_stream_count() == 0, TIMEOUT_S, "the watch ends with the last page"
        )
        again = open_page()
        await again.read_until(lambda: 1 in again.failed, "the next page starts the watch again")


@pytest.mark.cluster(3)
async def test_pages_continue_when_the_follower_is_lost(cluster: ThreadedCluster) -> None:
    async with open_feed(cluster) as (_, open_page):
        ids = submit(cluster, 2)
        page = open_page()
        await page.wait_for_snapshots(2)
        cluster.end(ids[0])
        await page.wait_for_finished(1)
        [watched] = [node.name for node in cluster.nodes.values() if node.open["Watch"]]
        cluster.stop(watched)
        cluster.end(ids[1])
        await page.wait_for_finished(2)
        assert page.finished == {1: 1, 2: 1}


@pytest.mark.cluster(2)
async def test_pages_continue_when_the_follower_seems_cut_off(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a node answers, but gets no changes from the leader."""
    monkeypatch.setattr(timeouts, "STREAM_IDLE_S", 0.3)
    cluster.nodes["n2"].override_response("Watch", changes=[pb.Event(type="leader")], next_index=0)
    async with open_feed(cluster) as (_, open_page):
        [task_id] = submit(cluster, 1)
        page = open_page()
        await page.wait_for_snapshots(2)
        cluster.end(task_id)
        await page.wait_for_finished(1)


async def test_pages_get_everything_again_if_changes_are_missing(cluster: ThreadedCluster) -> None:
    async with open_feed(cluster) as (_, open_page):
        submit(cluster, 3)
        cluster.nodes["n1"].override_response("ListAttempts", next_index=2)
        cluster.reset_change_feeds()
        page = open_page()
        await page.wait_for_snapshots(3)


async def test_attempts_of_deleted_tasks_are_forgotten(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_ATTEMPTS", 3)
    async with open_feed(cluster) as (_, open_page):
        page = open_page()
        await page.wait_for_snapshots(2)
        for task_id in submit(cluster, 3):
            cluster.end(task_id)
        await page.wait_for_finished(3)
        cluster.propose(Purge(task_ids=(1, 2, 3)))
        cluster.submit()
        cluster.end("t4")
        await page.read_until(
            lambda: page.starts == 3 and list(page.finished) == [4], "a history with one task"
        )


async def test_a_page_that_does_not_read_gets_everything_later(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_BACKLOG", 2)
    monkeypatch.setattr(feeds, "BATCH_DELAY_S", 0.0)
    async with open_feed(cluster) as (_, open_page):
        reads, waits = open_page(), open_page()
        await reads.wait_for_snapshots(2)
        await waits.wait_for_snapshots(1)
        for count, task_id in enumerate(submit(cluster, 10), 1):
            cluster.end(task_id)
            await reads.wait_for_finished(count)
        await waits.wait_for_finished(10)
        assert waits.starts > 1
        assert set(waits.finished.values()) == {1}


async def test_a_page_that_does_not_read_takes_no_names_from_the_others(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_BACKLOG", 2)
    monkeypatch.setattr(
        feeds, "BATCH_DELAY_S", 2 * TIMEOUT_S
    )  # only the other page's new start sends the row
    async with open_feed(cluster) as (_, open_page):
        reads, waits = open_page(), open_page()
        await reads.wait_for_snapshots(2)
        await waits.wait_for_snapshots(1)
        [task_id] = submit(cluster, 1)
        cluster.end(task_id)

        def is_named() -> bool:
            """Send one more message to both pages, unless the row has arrived."""
            if not reads.names:
                member = cluster.nodes["n1"].member
                cluster.call(lambda: member.raft_events.on_peer_exited(2))
            return bool(reads.names)

        await reads.read_until(is_named, "the row")
        assert reads.names == {1: "noop"}


@pytest.mark.cluster(2)
async def test_elections_are_sent_once(cluster: ThreadedCluster) -> None:
    async with open_feed(cluster) as (_, open_page):
        early = open_page()
        await early.read_until(lambda: early.leaders == ["n1"], "the first election")
        cluster.lead("n2")
        await early.read_until(lambda: early.leaders == ["n1", "n2"], "the second election")
        late = open_page()
        await late.wait_for_snapshots(1)
        await early.read_until(lambda: len(early.raft) >= len(late.raft), "all events")
        assert len(set(early.raft)) == len(early.raft)
        assert (sorted(late.raft), late.leaders) == (sorted(early.raft), ["n1", "n2"])


@pytest.mark.cluster(3)
async def test_pages_get_the_logs_and_keep_that_of_a_lost_node(cluster: ThreadedCluster) -> None:
    async with open_feed(cluster) as (_, open_page):
        page = open_page()
        await page.read_until(lambda: len(page.logs) == 3, "the logs")
        known, last = page.logs["n3"], cluster.index
        terms = [1] + [2] * (last - 1)
        assert known == {
            "node": "n3",
            "terms": terms,
            "last_index": last,
            "commit_index": last,
            "last_contact_at_ms": None,
        }
        cluster.stop("n3")
        await page.read_until(lambda: page.logs["n3"]["last_contact_at_ms"] is not None, "n3 does not answer")
        assert page.logs["n3"] == known | {"last_contact_at_ms": page.logs["n3"]["last_contact_at_ms"]}
        assert page.logs["n1"]["last_contact_at_ms"] is None
        late = open_page()
        await late.wait_for_snapshots(1)
        assert late.logs == page.logs


async def test_pages_say_that_no_node_answers(cluster: ThreadedCluster) -> None:
    async with open_feed(cluster) as (_, open_page):
        cluster.stop("n1")
        page = open_page()
        await page.read_until(lambda: "unreachable" in page.problem, "the problem")
