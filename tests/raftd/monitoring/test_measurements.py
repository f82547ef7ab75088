"""Tests for leader metrics: follower round trips, task starts and task completions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

from raftd.base.histogram import Histogram
from raftd.monitoring.measurements import LeaderStats
from raftd.node.applier import EffectsListener
from raftd.raft.messages import AppendEntries, AppendEntriesReply, Message
from raftd.scheduler.state.model import AttemptOutcome, TaskState
from tests.raftd.scheduler.world import SchedulerWorld
from tests.support.certificates import simulated_node


def test_histogram_bucket_bounds_are_inclusive() -> None:
    histogram = Histogram([1, 2])
    for value in (0.5, 1, 1.5, 2, 3):
        histogram.add(value)
    assert (histogram.counts, histogram.total) == ([2, 2, 1], 8)


class FakeNode:
    """Node 1 with its metrics and a manual clock. It sends heartbeats to node 2."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.is_leader = True
        self.loop = self
        self.stats = LeaderStats(
            cast("Any", SimpleNamespace(node=self, applier=self, local=simulated_node(1, 1, "n1"))),
            lambda: self.now_s,
        )

    def on_messages(self, observer: Callable[[Sequence[Message]], None]) -> None:
        self.observe = observer

    def on_effects(self, listener: EffectsListener) -> None:
        self.apply = listener

    def send_append(self, at_s: float, term: int = 1, *, heartbeat: bool = True) -> None:
        self.now_s = at_s
        self.observe((AppendEntries(1, 2, term, 0, 0, (), 0, heartbeat=heartbeat),))

    def receive_reply(self, at_s: float, term: int = 1, *, heartbeat: bool = True) -> None:
        self.now_s = at_s
        self.observe((AppendEntriesReply(2, 1, term, True, heartbeat=heartbeat),))

    def round_trips(self) -> tuple[int, float]:
        """The number of measured round trips, and their sum in seconds."""
        histogram = self.stats.round_trips_s.get(2)
        return (0, 0.0) if histogram is None else (sum(histogram.counts), histogram.total)


def test_only_heartbeats_are_measured() -> None:
    leader = FakeNode()
    leader.send_append(1, heartbeat=False)
    leader.receive_reply(2, heartbeat=False)
    assert leader.round_trips() == (0, 0)
    leader.send_append(3)
    leader.receive_reply(3.25)
    assert leader.round_trips() == (1, 0.25)


def test_round_trip_starts_at_oldest_unacknowledged_heartbeat() -> None:
    leader = FakeNode()
    leader.send_append(1)
    leader.send_append(2)
    leader.receive_reply(2.5)
    leader.receive_reply(2.6)  # a late reply to the first heartbeat
    assert leader.round_trips() == (1, 1.5)


def test_heartbeat_from_earlier_term_is_ignored() -> None:
    leader = FakeNode()
    leader.send_append(1, term=1)
    leader.send_append(100, term=5)
    leader.receive_reply(100.5, term=5)
    assert leader.round_trips() == (1, 0.5)


def test_only_leader_counts_task_starts_and_completions() -> None:
    world = SchedulerWorld(["n1"])
    nodes = FakeNode(), FakeNode()
    nodes[1].is_leader = False
    leader, follower = (node.stats for node in nodes)

    def publish_effects() -> None:
        for node in nodes:
            node.apply(world.state.applied_index, world.effects)

    task_id = world.submit(retries=1)
    publish_effects()
    world.advance(2_000)
    world.occupy(task_id)
    publish_effects()
    world.vacate(task_id, AttemptOutcome.FAILED)
    publish_effects()
    assert leader.start_delays_s.total == 2
    assert sum(leader.start_delays_s.counts) == 1
    assert leader.finished == {}

    world.advance(100_000)
    world.occupy(task_id)
    publish_effects()
    world.vacate(task_id)
    publish_effects()
    assert sum(leader.start_delays_s.counts) == 1, "a retry is not a first start"
    assert leader.finished == {("noop", TaskState.SUCCEEDED): 1}
    assert (sum(follower.start_delays_s.counts), follower.finished) == (0, {})
