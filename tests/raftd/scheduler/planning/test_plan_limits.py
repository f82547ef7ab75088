"""Planning work stays bounded with many nodes, many task classes or a lagging leader.

Commands from ``leader.plan()`` stay in flight until ``leader.apply()``; ``leader.place()`` repeats both until nothing
is left. Tasks with the same owner and requirements form a *task class*, and a *probe* checks one node or slot for a
class. ``count_calls`` measures work in function calls.
"""

from __future__ import annotations

from collections import Counter

import pytest

from raftd.scheduler.planning import fair_share, planner
from raftd.scheduler.planning.planner import (
    MAX_COMMANDS,
    MAX_PLACEMENTS,
    Observations,
    PlanningView,
    place_new_tasks,
)
from raftd.scheduler.planning.prefetch import OVERDUE_MS
from raftd.scheduler.state.commands import Command, Expire, Occupy
from raftd.scheduler.state.model import TaskSpec
from raftd.spec.arrays import ArrayRange
from tests.raftd.scheduler.planning.leader import SHORT_RUN_MS, Leader, make_leader
from tests.raftd.scheduler.world import SchedulerWorld, registration, submission
from tests.support.profiling import count_calls


def make_trained_leader(nodes: int, slots: int = 8) -> tuple[SchedulerWorld, Leader]:
    """Return a cluster whose leader knows that `noop` is short."""
    world, leader = make_leader(slots=slots, prefetch_depth=256)
    leader.train("noop", SHORT_RUN_MS)
    leader.apply(*[registration(f"n{number}", slots=slots) for number in range(2, nodes + 1)])
    return world, leader


def submit_short(world: SchedulerWorld, count: int) -> None:
    world.accept(
        submission(world.new_request_id(), TaskSpec("noop"), ArrayRange(first_index=1, last_index=count))
    )


def tasks_by_node(commands: tuple[Command, ...]) -> Counter[str]:
    return Counter(command.node for command in commands if isinstance(command, Occupy))


def test_lagging_leader_limits_in_flight_placements() -> None:
    world, leader = make_trained_leader(nodes=100)
    submit_short(world, count=1_000)
    # Placement pauses while two full plans are in flight.
    first, second = leader.plan(), leader.plan()
    assert len(first) == len(second) == MAX_PLACEMENTS
    assert not leader.plan()

    leader.apply(*first)
    assert len(leader.plan()) == MAX_PLACEMENTS


def test_lagging_leader_limits_in_flight_expirations() -> None:
    world, leader = make_leader()
    # The tasks need two slots and the node has one, so they can only expire.
    world.accept(
        submission(
            "a",
            TaskSpec("noop", slots=2, queue_timeout_ms=1),
            ArrayRange(first_index=1, last_index=MAX_COMMANDS + 1),
        )
    )
    world.advance(10)
    first = leader.plan()
    assert len(first) == MAX_COMMANDS
    assert not leader.plan()

    leader.apply(*first)
    assert leader.plan() == (Expire(MAX_COMMANDS + 1),)


def test_short_tasks_are_batched_per_node_and_eventually_spread() -> None:
    world, leader = make_trained_leader(nodes=100)
    submit_short(world, count=600)
    first = leader.plan()
    # A plan covers 128 of the 600 tasks, so it uses the same share of the nodes: about 22.
    assert min(tasks_by_node(first).values()) >= 5

    leader.apply(*first)
    leader.place()
    assert not world.queue()
    # There are enough free slots.
    assert not world.state.indexes.prefetching
    assert max(world.free().values()) <= 4  # every node uses at least half of its 8 slots


def test_long_tasks_are_spread_in_one_plan() -> None:
    world, leader = make_trained_leader(nodes=100)
    # The leader has no run time estimate for `sleep`, so it does not batch these tasks.
    world.accept(submission("a", TaskSpec("sleep"), ArrayRange(first_index=1, last_index=600)))
    assert len(tasks_by_node(leader.plan())) == 100


def test_overdue_slots_are_not_rescanned_per_task() -> None:
    """A slot is overdue once its task has run too long for others to be prefetched behind it."""

    def count_plan_calls(overdue: int) -> int:
        world, leader = make_trained_leader(nodes=1, slots=overdue)
        submit_short(world, overdue)
        leader.place()
        world.advance(OVERDUE_MS + 1)
        leader.apply(registration("n2"))
        submit_short(world, count=100)
        return count_calls(leader.plan)

    assert count_plan_calls(overdue=100) < 2 * count_plan_calls(overdue=1)


def test_placing_new_tasks_is_cheaper_than_full_plan() -> None:
    world, leader = make_trained_leader(nodes=100)
    submit_short(world, count=1_000)
    view = PlanningView(world.state, leader.in_flight)
    batch = [submission("b", TaskSpec("noop"))]
    calls = count_calls(lambda: place_new_tasks(view, Observations(), batch, world.now_ms))
    assert calls < count_calls(leader.plan) / 10


def test_owner_with_many_task_classes_does_not_delay_others(monkeypatch: pytest.MonkeyPatch) -> None:
    max_classes = 10
    monkeypatch.setattr(fair_share, "MAX_CLASSES", max_classes)
    world, leader = make_leader(slots=100)
    # No node has a rack label, so 50 unplaceable classes precede eve's only placeable task.
    specs = [TaskSpec("noop", require=(("rack", str(number)),), owner="eve") for number in range(50)]
    world.apply(*[submission(f"r{number}", spec) for number, spec in enumerate(specs)])
    eve_task = world.submit(owner="eve")

    placed: list[int] = []
    for _ in range(6):  # enough plans to rotate through eve's 51 classes
        anna_task = world.submit(owner="anna")
        commands = leader.plan()
        leader.apply(*commands)
        placed += [command.task_id for command in commands if isinstance(command, Occupy)]
        assert anna_task in placed
        assert world.planner_state.wasted_probes < 3 * max_classes  # considering a class costs two probes
    assert eve_task in placed, "every class should eventually be considered"


@pytest.mark.parametrize(
    "specs",
    [
        [TaskSpec("noop", slots=2 + number, owner="eve") for number in range(30)],
        [TaskSpec("noop", require=(("rack", str(number)),), owner="eve") for number in range(30)],
    ],
    ids=["too many slots: probes nodes", "unknown label: probes prefetch slots"],
)
def test_probes_per_plan_are_bounded(specs: list[TaskSpec], monkeypatch: pytest.MonkeyPatch) -> None:
    max_probes = 100
    monkeypatch.setattr(planner, "MAX_PROBES", max_probes)
    world, leader = make_trained_leader(nodes=30, slots=1)
    # Fill every slot, so that tasks can only be prefetched. None of `specs` fits on any node.
    submit_short(world, count=30)
    leader.place()
    world.apply(*[submission(f"many{number}", spec) for number, spec in enumerate(specs)])
    eve_task = world.submit(owner="eve")

    placed: list[int] = []
    # Each plan spends eve's budget on a few classes, and the next one continues with the others.
    for _ in range(20):
        anna_task = world.submit(owner="anna")
        commands = leader.plan()
        leader.apply(*commands)
        placed += [command.task_id for command in commands if isinstance(command, Occupy)]
        assert anna_task in placed
        # The last class may overshoot the budget, and every class adds a fixed overhead.
        assert world.planner_state.wasted_probes < 3 * max_probes
    assert eve_task in placed, "every class should eventually be considered"
