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


def test_a_value_belongs_to_the_first_bucket_whose_limit_it_does_not_exceed() -> None:
    histogram = Histogram([1, 2])
    for value in (0.5, 1, 1.5, 2, 3):
        histogram.add(value)
    assert (histogram.counts, histogram.total) == ([2, 2, 1], 8)


class Leader:
    """Node 1 with its metrics and a manual clock. It sends heartbeats to node 2."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.is_leader = True
        self.loop = self
        self.measured = LeaderStats(
            cast("Any", SimpleNamespace(node=self, applier=self, local=simulated_node(1, 1, "n1"))),
            lambda: self.now_s,
        )

    def on_messages(self, observer: Callable[[Sequence[Message]], None]) -> None:
        self.observe = observer

    def on_effects(self, listener: EffectsListener) -> None:
        self.apply = listener

    def append(self, at_s: float, term: int = 1, *, heartbeat: bool = True) -> None:
        self.now_s = at_s
        self.observe((AppendEntries(1, 2, term, 0, 0, (), 0, heartbeat=heartbeat),))

    def reply(self, at_s: float, term: int = 1, *, heartbeat: bool = True) -> None:
        self.now_s = at_s
        self.observe((AppendEntriesReply(2, 1, term, True, heartbeat=heartbeat),))

    def round_trips(self) -> tuple[int, float]:
        """The number of measured round trips, and their sum in seconds."""
        found = self.measured.round_trips_s.get(2)
        return (0, 0.0) if found is None else (sum(found.counts), found.total)


def test_only_heartbeats_are_measured() -> None:
    leader = Leader()
    leader.append(1, heartbeat=False)
    leader.reply(2, heartbeat=False)
    assert leader.round_trips() == (0, 0)
    leader.append(3)
    leader.reply(3.25)
    assert leader.round_trips() == (1, 0.25)


def test_a_lost_heartbeat_counts_until_the_follower_answers_the_next_one() -> None:
    leader = Leader()
    leader.append(1)
    leader.append(2)
    leader.reply(2.5)
    leader.reply(2.6)  # the late answer to the first one
    assert leader.round_trips() == (1, 1.5)


def test_a_heartbeat_of_an_earlier_leadership_does_not_count() -> None:
    leader = Leader()
    leader.append(1, term=1)
    leader.append(100, term=5)
    leader.reply(100.5, term=5)
    assert leader.round_trips() == (1, 0.5)


def test_starts_and_ends_of_tasks_are_counted_by_the_leader_only() -> None:
    world = SchedulerWorld(["n1"])
    nodes = Leader(), Leader()
    nodes[1].is_leader = False
    leader, follower = (node.measured for node in nodes)

    def count() -> None:
        for node in nodes:
            node.apply(world.state.applied_index, world.effects)

    task_id = world.submit(retries=1)
    count()
    world.later(2_000)
    world.occupy(task_id)
    count()
    world.end(task_id, AttemptOutcome.FAILED)
    count()
    assert (leader.start_delays_s.total, sum(leader.start_delays_s.counts), leader.finished) == (2, 1, {})
    world.later(100_000)
    world.occupy(task_id)
    count()
    world.end(task_id)
    count()
    assert sum(leader.start_delays_s.counts) == 1, "a retry is not a first start"
    assert leader.finished == {("noop", TaskState.SUCCEEDED): 1}
    assert (sum(follower.start_delays_s.counts), follower.finished) == (0, {})
