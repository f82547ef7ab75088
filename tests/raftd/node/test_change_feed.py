"""The change feed keeps recent task and node changes by log index, and wakes their subscribers."""

from __future__ import annotations

import asyncio

import pytest
from msgspec import structs

from raftd.node.change_feed import ChangeFeed, task_topic
from raftd.scheduler.state.model import (
    Task,
    TaskSpec,
    TaskState,
)
from raftd.scheduler.state.replies import (
    NodeChange,
    NodeChanged,
    SlotFreed,
    TaskChange,
    TaskChanged,
)
from raftd.spec.records import FencingToken
from tests.raftd.node.records import make_node


def make_node_change(index: int, name: str = "n1") -> NodeChanged:
    return NodeChanged(
        index, time_ms=1, change=NodeChange.UP, node=make_node(name, store_id=1, address="h:1")
    )


def make_task_change(index: int, task_id: int) -> TaskChanged:
    task = Task(
        id=task_id,
        spec=TaskSpec("noop"),
        state=TaskState.PENDING,
        job_id=None,
        array_index=None,
        request_id="r",
        submitted_at_ms=1,
        not_before_ms=0,
        attempts=(),
        failures=0,
        crashes=0,
        uncharged_attempts=0,
        result=None,
        reason=None,
        finished_at_ms=0,
        changed_index=1,
    )
    return TaskChanged(index, time_ms=1, change=TaskChange.SUBMITTED, task=task)


def read_indexes(feed: ChangeFeed, from_index: int, limit: int = 100) -> list[int]:
    return [change.index for change in feed.page(from_index, limit).changes]


def make_feed_with_two_changes_at(*indexes: int) -> ChangeFeed:
    feed = ChangeFeed()
    for index in indexes:
        feed.on_effects(index, [make_node_change(index), make_node_change(index, "n2")])
    return feed


def test_page_contains_whole_entries_from_start_index() -> None:
    feed = make_feed_with_two_changes_at(3, 5, 9)
    assert read_indexes(feed, from_index=1) == [3, 3, 5, 5, 9, 9]
    assert read_indexes(feed, from_index=4) == [5, 5, 9, 9]


def test_entry_without_watched_changes_is_skipped() -> None:
    feed = make_feed_with_two_changes_at(9)
    token = FencingToken(epoch=1, counter=1)
    feed.on_effects(11, [SlotFreed(index=11, node="n1", incarnation=1, slot=0, task_id=1, token=token)])
    assert feed.next_index == 10
    assert read_indexes(feed, from_index=1) == [9, 9]


def test_page_limit_never_splits_an_entry() -> None:
    feed = make_feed_with_two_changes_at(3, 5, 9)
    page = feed.page(from_index=1, limit=1)
    assert [change.index for change in page.changes] == [3, 3]
    assert page.next_index == 4
    assert not page.gap
    assert read_indexes(feed, page.next_index, limit=3) == [5, 5, 9, 9]


@pytest.mark.parametrize("from_index", [10, 1 << 63])
def test_page_past_the_end_is_empty(from_index: int) -> None:
    page = make_feed_with_two_changes_at(3, 5, 9).page(from_index, limit=5)
    assert page.changes == ()
    assert page.next_index == from_index
    assert not page.gap


def test_page_reports_gap_after_eviction() -> None:
    feed = ChangeFeed(max_changes=3)
    for index in range(1, 7):
        feed.on_effects(index, [make_node_change(index)])
    page = feed.page(from_index=2, limit=100)
    assert [change.index for change in page.changes] == [4, 5, 6]
    assert page.gap
    assert not feed.page(from_index=4, limit=100).gap

    feed.on_effects(7, [make_node_change(7) for _ in range(10)])
    assert read_indexes(feed, from_index=1) == [7] * 10, (
        "all changes of the last entry are kept, whatever their size"
    )


def test_change_feed_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.node.change_feed.MAX_BYTES", 100_000)
    feed = ChangeFeed()
    for index in range(1, 7):
        task = make_task_change(index, index).task
        finished = structs.replace(task, finished_at_ms=1, result=bytes(40_000))
        feed.on_effects(index, [TaskChanged(index, time_ms=1, change=TaskChange.SUCCEEDED, task=finished)])
    # Only two of these results fit.
    assert read_indexes(feed, from_index=1) == [5, 6]


async def test_subscriber_wakes_only_for_its_topics() -> None:
    feed = ChangeFeed()
    with feed.subscribe((task_topic(1), task_topic(2))) as subscription:
        waiting = asyncio.create_task(subscription.changed())
        await asyncio.sleep(0)
        feed.on_effects(3, [make_node_change(3)])
        feed.on_effects(4, [make_task_change(index=4, task_id=7)])
        await asyncio.sleep(0)
        assert not waiting.done()

        feed.on_effects(6, [make_task_change(index=6, task_id=2)])
        feed.on_effects(7, [make_task_change(index=7, task_id=1)])
        assert await asyncio.wait_for(waiting, timeout=30) == 6, "the index of the first matching change"

        waiting = asyncio.create_task(subscription.changed())
        await asyncio.sleep(0)
        # Restoring a snapshot resets the feed. That wakes every subscriber, since it may have missed changes.
        feed.reset(20)
        index = await asyncio.wait_for(waiting, timeout=30)
        assert feed.page(index, limit=5).gap
