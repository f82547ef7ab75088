"""Planning work stays bounded with many nodes, many task classes or a lagging leader."""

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
from tests.raftd.scheduler.planning.leader import Leader, make_leader
from tests.raftd.scheduler.world import SchedulerWorld, registration, submission
from tests.support.profiling import count_calls


def farm(nodes: int, slots: int = 8) -> tuple[SchedulerWorld, Leader]:
    """Return a cluster whose leader knows that `noop` is short."""
    world, leader = make_leader(slots=slots, prefetch_depth=256)
    leader.train("noop", 1)
    leader.apply(*[registration(f"n{number}", slots=slots) for number in range(2, nodes + 1)])
    return world, leader


def submit_short(world: SchedulerWorld, count: int) -> None:
    world.accept(submission(world.new_request_id(), TaskSpec("noop"), ArrayRange(1, count)))


def tasks_by_node(commands: tuple[Command, ...]) -> Counter[str]:
    return Counter(command.node for command in commands if isinstance(command, Occupy))


def test_a_leader_that_is_late_stops_placing_until_its_plans_are_applied() -> None:
    world, leader = farm(100)
    submit_short(world, 1_000)
    first, second = leader.plan(), leader.plan()
    assert len(first) == len(second) == MAX_PLACEMENTS
    assert not leader.plan()
    leader.apply(*first)
    assert len(leader.plan()) == MAX_PLACEMENTS


def test_a_leader_that_is_late_stops_expiring_until_its_plans_are_applied() -> None:
    world, leader = make_leader()
    world.accept(
        submission("a", TaskSpec("noop", slots=2, queue_timeout_ms=1), ArrayRange(1, MAX_COMMANDS + 1))
    )
    world.later(10)
    first = leader.plan()
    assert len(first) == MAX_COMMANDS
    assert not leader.plan()
    leader.apply(*first)
    assert leader.plan() == (Expire(MAX_COMMANDS + 1),)


def test_short_tasks_go_to_few_nodes_in_each_plan_and_to_all_nodes_in_the_end() -> None:
    world, leader = farm(100)
    submit_short(world, 600)
    first = leader.plan()
    assert min(tasks_by_node(first).values()) >= 5
    leader.apply(*first)
    leader.place()
    assert not world.queue()
    assert not world.state.indexes.prefetching, "there are enough free slots"
    assert max(world.free().values()) <= 4


def test_long_tasks_are_spread_over_all_nodes_at_once() -> None:
    world, leader = farm(100)
    world.accept(submission("a", TaskSpec("sleep"), ArrayRange(1, 600)))
    assert len(tasks_by_node(leader.plan())) == 100


def test_overdue_slots_are_not_examined_again_for_each_task() -> None:
    def calls_for_a_plan(overdue: int) -> int:
        world, leader = farm(1, slots=overdue)
        submit_short(world, overdue)
        leader.place()
        world.later(OVERDUE_MS + 1)
        leader.apply(registration("n2"))
        submit_short(world, 100)
        return count_calls(leader.plan)

    assert calls_for_a_plan(100) < 2 * calls_for_a_plan(1)


def test_a_submission_does_not_make_a_whole_plan_to_see_that_older_tasks_can_start() -> None:
    world, leader = farm(100)
    submit_short(world, 1_000)
    view, batch = PlanningView(world.state, leader.in_flight), [submission("b", TaskSpec("noop"))]
    calls = count_calls(lambda: place_new_tasks(view, Observations(), batch, world.now_ms))
    assert calls < count_calls(leader.plan) / 10


def test_one_owner_with_very_many_classes_delays_no_other_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fair_share, "MAX_CLASSES", 10)
    world, leader = make_leader(slots=100)
    specs = [TaskSpec("noop", require=(("rack", str(number)),), owner="eve") for number in range(50)]
    world.apply(*[submission(f"r{number}", spec) for number, spec in enumerate(specs)])
    own = world.submit(owner="eve")
    placed: list[int] = []
    for _ in range(6):
        other = world.submit(owner="anna")
        commands = leader.plan()
        leader.apply(*commands)
        placed += [command.task_id for command in commands if isinstance(command, Occupy)]
        assert other in placed
        assert world.last_plan.wasted_probes < 30
    assert own in placed, "each class gets its turn"


@pytest.mark.parametrize(
    "specs",
    [
        [TaskSpec("noop", slots=2 + number, owner="eve") for number in range(30)],
        [TaskSpec("noop", require=(("rack", str(number)),), owner="eve") for number in range(30)],
    ],
    ids=["nodes", "reservable slots"],
)
def test_a_plan_does_not_look_everywhere_for_each_class(
    specs: list[TaskSpec], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(planner, "MAX_PROBES", 100)
    world, leader = farm(30, slots=1)
    submit_short(world, 30)
    leader.place()
    world.apply(*[submission(f"many{number}", spec) for number, spec in enumerate(specs)])
    own = world.submit(owner="eve")
    placed: list[int] = []
    for _ in range(20):
        other = world.submit(owner="anna")
        commands = leader.plan()
        leader.apply(*commands)
        placed += [command.task_id for command in commands if isinstance(command, Occupy)]
        assert other in placed
        assert world.last_plan.wasted_probes < 300
    assert own in placed, "each class gets its turn"
