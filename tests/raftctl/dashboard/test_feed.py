"""The messages that pages get, from a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from typing import Any

import msgspec
import pytest

from raftctl.client.routing import timeouts
from raftctl.dashboard import feed as feeds
from raftctl.dashboard.feed import Feed
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Purge
from raftd.scheduler.state.model import ArraySpec
from tests.raftctl.conftest import client_of
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.support import eventually

TIMEOUT_S = 30.0


class Page:
    """A page that takes over the messages in the same way as the real one.

    Attributes:
        ended: how often the page was told about the end of each task.
        names: the name or kind of each task. Rows contain only its position in the list of texts.
    """

    def __init__(self, messages: AsyncGenerator[bytes, None]) -> None:
        self._messages = messages
        self.starts = 0
        self.ended: dict[int, int] = {}
        self.names: dict[int, str] = {}
        self._texts: list[str] = []
        self.raft: list[str] = []
        self.leaders: list[str] = []
        self.logs: dict[str, dict[str, Any]] = {}
        self.failed: dict[int, str] = {}
        self.titles: dict[int, str] = {}
        self.state: dict[str, Any] | None = None
        self.problem = ""

    async def close(self) -> None:
        """Close the page."""
        await self._messages.aclose()

    async def read_until(self, condition: Callable[[], bool], what: str) -> None:
        """Take over messages until the condition is true."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not condition():
                    self._take(msgspec.json.decode(await anext(self._messages)))
        except TimeoutError:
            raise AssertionError(f"timed out waiting for: {what}") from None

    async def read_ends(self, count: int) -> None:
        """Take over messages until this many tasks have ended."""
        await self.read_until(lambda: len(self.ended) >= count, f"the end of {count} tasks")

    async def read_starts(self, count: int) -> None:
        """Take over messages until the page has got everything this many times.

        The first time, the feed may not have read the history of the cluster yet.
        """
        await self.read_until(lambda: self.starts >= count, f"everything, {count} times")

    def _take(self, message: dict[str, Any]) -> None:
        match message["type"]:
            case "everything":
                self.starts += 1
                columns = message["attempts"]
                self.ended, self.names, self.raft, self.failed = {}, {}, [], {}
                self._texts = message["texts"]
                self._take_rows(zip(columns["task"], columns["ended"], columns["name"], strict=True))
                self.state, self.problem = message["state"], message["problem"]
            case "attempts":
                self._texts += message["texts"]
                self._take_rows((row[0], row[5], row[9]) for row in message["rows"])
            case "state":
                self.state = message["state"]
            case "problem":
                self.problem = message["problem"]
        self.logs = {log["node"]: log for log in message.get("logs", self.logs.values())}
        self.leaders = [one["leader"] for one in message.get("elections", ())] or self.leaders
        self.raft += [event["message"] for event in message.get("raft", message.get("events", ()))]
        self.failed |= {int(task): reason for task, reason in message.get("reasons", {}).items()}
        self.titles |= {int(task): title for task, title in message.get("titles", {}).items()}

    def _take_rows(self, rows: Any) -> None:
        for task, ended, name in rows:
            self.names[task] = self._texts[name]
            if ended:
                self.ended[task] = self.ended.get(task, 0) + 1


def submit(cluster: ThreadedCluster, count: int) -> list[str]:
    """Submit tasks, and return their ids."""
    first = len(cluster.tasks) + 1
    cluster.submit(count=count)
    return [f"t{first + number}" for number in range(count)]


@asynccontextmanager
async def feed_of(cluster: ThreadedCluster) -> AsyncIterator[tuple[Feed, Callable[[], Page]]]:
    """Yield a feed of the cluster, and a function that opens a page."""
    async with client_of(cluster) as client, AsyncExitStack() as stack:
        feed = Feed(client, "farm")

        def open_page() -> Page:
            messages = feed.messages()
            stack.push_async_callback(messages.aclose)
            return Page(messages)

        yield feed, open_page


async def test_later_jobs_do_not_hide_an_unfinished_one(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_JOBS", 1)
    cluster.submit(2, ArraySpec(0, 0))
    cluster.end("t2")
    async with feed_of(cluster) as (_, open_page):
        page = open_page()
        await page.read_until(lambda: page.state is not None and len(page.state["jobs"]) == 2, "both jobs")


async def test_the_connection_of_an_idle_page_is_not_silent(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "KEEPALIVE_S", 0.01)
    async with (
        feed_of(cluster) as (feed, _),
        asyncio.timeout(TIMEOUT_S),
        aclosing(feed.messages()) as messages,
    ):
        while msgspec.json.decode(await anext(messages))["type"] != "alive":
            continue


async def test_pages_that_open_during_changes_miss_nothing_and_see_nothing_twice(
    cluster: ThreadedCluster,
) -> None:
    async with feed_of(cluster) as (_, open_page):
        ids = submit(cluster, 40)
        first = open_page()
        await first.read_starts(2)
        pages = [first]
        for position, task_id in enumerate(ids):
            cluster.end(task_id)
            if position % 10 == 5:
                # Open a page while the latest changes are on their way.
                known = position - 4
                await first.read_ends(known)
                pages.append(open_page())
                await pages[-1].read_starts(1)
        for page in pages:
            await page.read_ends(len(ids))
            assert page.ended == {int(one[1:]): 1 for one in ids}
        assert [page.starts for page in pages] == [2, 1, 1, 1, 1]


@pytest.mark.cluster(2)
async def test_all_pages_share_one_watch_of_a_follower(cluster: ThreadedCluster) -> None:
    async with feed_of(cluster) as (_, open_page):
        pages = [open_page() for _ in range(3)]
        [task_id] = submit(cluster, 1)
        for page in pages:
            await page.read_starts(1)
        cluster.end(task_id, pb.TASK_STATE_FAILED, reason="exit code 3")
        for page in pages:
            await page.read_ends(1)
            assert (page.titles, page.failed) == ({1: "noop"}, {1: "exit code 3"})
        await eventually(lambda: cluster.all_watched() == 1, TIMEOUT_S, "one watch for all pages")
        assert cluster.nodes["n1"].calls["Watch"] == 0, "n1 leads"
        for page in pages:
            await page.close()
        await eventually(lambda: cluster.all_watched() == 0, TIMEOUT_S, "the watch ends with the last page")
        again = open_page()
        await again.read_until(lambda: 1 in again.failed, "the next page starts the watch again")


@pytest.mark.cluster(3)
async def test_pages_continue_when_the_follower_is_lost(cluster: ThreadedCluster) -> None:
    async with feed_of(cluster) as (_, open_page):
        ids = submit(cluster, 2)
        page = open_page()
        await page.read_starts(2)
        cluster.end(ids[0])
        await page.read_ends(1)
        [watched] = [node.name for node in cluster.nodes.values() if node.open["Watch"]]
        cluster.stop(watched)
        cluster.end(ids[1])
        await page.read_ends(2)
        assert page.ended == {1: 1, 2: 1}


@pytest.mark.cluster(2)
async def test_pages_continue_when_the_follower_seems_cut_off(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a node answers, but gets no changes from the leader."""
    monkeypatch.setattr(timeouts, "STREAM_IDLE_S", 0.3)
    cluster.nodes["n2"].lie("Watch", changes=[pb.Change(change="leader")], next_index=0)
    async with feed_of(cluster) as (_, open_page):
        [task_id] = submit(cluster, 1)
        page = open_page()
        await page.read_starts(2)
        cluster.end(task_id)
        await page.read_ends(1)


async def test_pages_get_everything_again_if_changes_are_missing(cluster: ThreadedCluster) -> None:
    async with feed_of(cluster) as (_, open_page):
        submit(cluster, 3)
        cluster.nodes["n1"].lie("ListAttempts", next_index=2)
        cluster.forget_changes()
        page = open_page()
        await page.read_starts(3)


async def test_attempts_of_deleted_tasks_are_forgotten(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_ATTEMPTS", 3)
    async with feed_of(cluster) as (_, open_page):
        page = open_page()
        await page.read_starts(2)
        for task_id in submit(cluster, 3):
            cluster.end(task_id)
        await page.read_ends(3)
        cluster.propose(Purge(task_ids=(1, 2, 3)))
        cluster.submit()
        cluster.end("t4")
        await page.read_until(lambda: page.starts == 3 and list(page.ended) == [4], "a history with one task")


async def test_a_page_that_does_not_read_gets_everything_later(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_BACKLOG", 2)
    monkeypatch.setattr(feeds, "BATCH_DELAY_S", 0.0)
    async with feed_of(cluster) as (_, open_page):
        reads, waits = open_page(), open_page()
        await reads.read_starts(2)
        await waits.read_starts(1)
        for count, task_id in enumerate(submit(cluster, 10), 1):
            cluster.end(task_id)
            await reads.read_ends(count)
        await waits.read_ends(10)
        assert waits.starts > 1
        assert set(waits.ended.values()) == {1}


async def test_a_page_that_does_not_read_takes_no_names_from_the_others(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "MAX_BACKLOG", 2)
    monkeypatch.setattr(
        feeds, "BATCH_DELAY_S", 2 * TIMEOUT_S
    )  # only the other page's new start sends the row
    async with feed_of(cluster) as (_, open_page):
        reads, waits = open_page(), open_page()
        await reads.read_starts(2)
        await waits.read_starts(1)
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
    async with feed_of(cluster) as (_, open_page):
        early = open_page()
        await early.read_until(lambda: early.leaders == ["n1"], "the first election")
        cluster.lead("n2")
        await early.read_until(lambda: early.leaders == ["n1", "n2"], "the second election")
        late = open_page()
        await late.read_starts(1)
        await early.read_until(lambda: len(early.raft) >= len(late.raft), "all events")
        assert len(set(early.raft)) == len(early.raft)
        assert (sorted(late.raft), late.leaders) == (sorted(early.raft), ["n1", "n2"])


@pytest.mark.cluster(3)
async def test_pages_get_the_logs_and_keep_that_of_a_lost_node(cluster: ThreadedCluster) -> None:
    async with feed_of(cluster) as (_, open_page):
        page = open_page()
        await page.read_until(lambda: len(page.logs) == 3, "the logs")
        known, last = page.logs["n3"], cluster.index
        terms = [1] + [2] * (last - 1)
        assert known == {
            "node": "n3",
            "terms": terms,
            "last_index": last,
            "commit_index": last,
            "known_at_ms": None,
        }
        cluster.stop("n3")
        await page.read_until(lambda: page.logs["n3"]["known_at_ms"] is not None, "n3 does not answer")
        assert page.logs["n3"] == known | {"known_at_ms": page.logs["n3"]["known_at_ms"]}
        assert page.logs["n1"]["known_at_ms"] is None
        late = open_page()
        await late.read_starts(1)
        assert late.logs == page.logs


async def test_pages_say_that_no_node_answers(cluster: ThreadedCluster) -> None:
    async with feed_of(cluster) as (_, open_page):
        cluster.stop("n1")
        page = open_page()
        await page.read_until(lambda: "does not answer" in page.problem, "the problem")
