"""The Raft events of all nodes: sorted by time, each once, also if clocks differ and connections break."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing

import pytest

from raftctl.client import errors
from raftctl.client.async_client import AsyncClient
from raftctl.client.nodes import RaftEvent
from raftctl.client.reads import raft_watching
from raftctl.client.routing.survey import shift_between
from tests.raftctl.conftest import with_client
from tests.raftctl.fake_server import FakeCluster
from tests.support import eventually


@pytest.mark.parametrize(
    ("shown_ms", "shift_ms"),
    [(105, 0), (100, 0), (110, 0), (90, 10), (5_110, -5_000)],
    ids=["between", "with the question", "with the answer", "slow clock", "fast clock"],
)
def test_a_clock_is_moved_only_if_it_differs(shown_ms: float, shift_ms: float) -> None:
    assert shift_between(100, shown_ms, 110) == shift_ms


def test_the_events_of_all_nodes_are_sorted_by_time(cluster: FakeCluster) -> None:
    """The clock of n2 is an hour ahead. n3 is down."""
    now_us = time.time_ns() // 1000
    cluster.nodes["n2"].clock_ahead_us = 3_600_000_000
    cluster.nodes["n2"].raft_since_us = now_us + 3_600_000_000
    cluster.raft_event("n1", "first", now_us - 60_000_000)
    cluster.raft_event("n1", "third", now_us)
    cluster.raft_event("n2", "second", now_us - 30_000_000)
    cluster.stop("n3")

    async def use(client: AsyncClient) -> None:
        async with aclosing(client.admin.watch_raft(follow=False)) as updates:
            (update,) = [update async for update in updates]
        assert [(event.node, event.message) for event in update.events] == [
            ("n1", "first"),
            ("n2", "second"),
            ("n1", "third"),
        ]
        assert update.silent == {"n3": "n3 cannot be reached"}
        assert update.known_since_ms.keys() == {"n2"}, "the others have lost nothing"

    with_client(cluster, use)


def test_each_event_arrives_once_although_a_connection_begins_with_old_ones(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(raft_watching, "RECONNECT_PAUSE_S", 0.02)
    monkeypatch.setattr(raft_watching, "COLLECT_S", 0.01)
    seen: list[RaftEvent] = []
    silent: list[str] = []

    async def follow(client: AsyncClient) -> None:
        async with aclosing(client.admin.watch_raft()) as updates:
            async for update in updates:
                seen.extend(update.events)
                silent.extend(update.silent)

    async def use(client: AsyncClient) -> None:
        cluster.raft_event("n1", "old", 1)
        following = asyncio.create_task(follow(client))
        await eventually(lambda: len(seen) == 1, 20, "the old event")
        cluster.raft_event("n1", "new", 2)
        await eventually(lambda: len(seen) == 2, 20, "the new event")
        await asyncio.to_thread(cluster.stop, "n2")
        await eventually(lambda: silent == ["n2"], 20, "n2 is reported as silent")
        cluster.raft_event("n3", "last", 3)
        await eventually(lambda: len(seen) == 3, 20, "the last event")
        following.cancel()
        assert [event.message for event in seen] == ["old", "new", "last"]
        assert silent == ["n2"], "it is reported once, although the client tries again and again"

    with_client(cluster, use)


def test_without_any_answer_the_reason_is_raised(cluster: FakeCluster) -> None:
    for name in cluster.nodes:
        cluster.stop(name)

    async def use(client: AsyncClient) -> None:
        with pytest.raises(errors.NodeUnreachable, match="no node answers"):
            await anext(client.admin.watch_raft())

    with_client(cluster, use)
