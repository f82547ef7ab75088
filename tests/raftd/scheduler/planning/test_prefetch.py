"""Tests for the planner's prefetch and retraction decisions."""

from __future__ import annotations

import pytest

from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.planning.prefetch import (
    LATE_MS,
    MAX_WAIT_US,
    OVERDUE_MS,
    RunTimeEstimator,
)
from raftd.scheduler.state.commands import Command, MarkStopping, Occupy, OccupyNew
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, StopReason, TaskSpec, TaskState
from raftd.spec.arrays import ArrayRange
from tests.raftd.scheduler.planning.leader import SHORT_RUN_MS, BatchPlacement, make_leader, place_in_batch
from tests.raftd.scheduler.world import SchedulerWorld, submission


def prefetches(commands: tuple[Command, ...]) -> list[tuple[int, str, int]]:
    return [
        (command.task_id, command.node, command.slot)
        for command in commands
        if isinstance(command, Occupy) and command.prefetch
    ]


def test_no_prefetch_behind_unknown_run_time() -> None:
    world, leader = make_leader()
    for _ in range(3):
        world.submit()
    leader.place()
    assert len(world.on_slot()) == 1


def test_short_tasks_are_prefetched_up_to_prefetch_depth() -> None:
    world, leader = make_leader(prefetch_depth=3)
    leader.train("noop", SHORT_RUN_MS)
    tasks = [world.submit() for _ in range(6)]
    leader.place()
    assert world.on_slot() == tasks[:4]
    assert world.queue() == tasks[4:]

    leader.vacate(tasks[0])
    leader.place()
    assert world.on_slot() == tasks[1:5]


def test_expected_wait_limits_prefetching() -> None:
    world, leader = make_leader(prefetch_depth=100)
    # Each task takes 40% of the maximum wait, so only two fit behind the running one.
    leader.train("noop", MAX_WAIT_US * 2 // 5 // 1_000)
    tasks = [world.submit() for _ in range(6)]
    leader.place()
    assert world.on_slot() == tasks[:3]


def test_no_prefetch_of_or_behind_long_tasks() -> None:
    world, leader = make_leader()
    leader.train("sleep", 500)
    leader.train("noop", SHORT_RUN_MS)

    first = world.submit("sleep")
    world.submit("noop")
    leader.place()
    assert world.on_slot() == [first]

    leader.vacate(first, run_ms=500)
    leader.place()
    world.submit("sleep")
    leader.place()
    assert len(world.on_slot()) == 1


def test_run_time_estimate_rises_fast_and_falls_slowly() -> None:
    estimator = RunTimeEstimator()
    world = SchedulerWorld(["n1"])

    def observe(*, run_ms: int) -> None:
        task_id = world.submit()
        world.occupy(task_id)
        world.advance(run_ms)
        world.vacate(task_id, started_at_ms=world.now_ms - run_ms)
        estimator.observe(world.task(task_id))

    def is_short() -> bool:
        return estimator.estimate_us("noop") is not None

    for _ in range(2):
        observe(run_ms=1)
        assert is_short()

    for run_ms in (1_600, 1, 1):
        observe(run_ms=run_ms)
        assert not is_short()

    for _ in range(20):
        observe(run_ms=1)
    assert is_short()


def test_incomplete_attempts_do_not_affect_estimate() -> None:
    estimator = RunTimeEstimator()
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    for outcome in (AttemptOutcome.NOT_STARTED, AttemptOutcome.CRASHED, AttemptOutcome.LOST):
        world.advance(100_000)
        world.occupy(task_id)
        world.vacate(task_id, outcome, started_at_ms=world.now_ms - 1)
        estimator.observe(world.task(task_id))
    assert estimator.estimate_us("noop") is None


def test_placement_prefers_free_slots_then_shortest_wait() -> None:
    world, leader = make_leader("n1", "n2", prefetch_depth=2)
    leader.train("noop", SHORT_RUN_MS)
    tasks = [world.submit() for _ in range(5)]
    leader.place()
    assert world.on_slot("n1") == [tasks[0], tasks[2], tasks[4]]
    assert world.on_slot("n2") == [tasks[1], tasks[3]]


@pytest.mark.parametrize("condition", ["cordoned", "disconnected", "lost", "stopping", "overdue"])
def test_no_prefetch_on_unavailable_slot(condition: str) -> None:
    world, leader = make_leader()
    leader.train("noop", SHORT_RUN_MS)
    head = world.submit()
    leader.place()

    match condition:
        case "cordoned":
            world.set_eligibility("n1", Eligibility.CORDONED)
        case "disconnected":
            leader.disconnected = frozenset({"n1"})
        case "lost":
            world.lose_node("n1")
        case "stopping":
            world.cancel(head)
        case "overdue":
            world.advance(OVERDUE_MS + 1)
    leader.learn(world.effects)

    world.submit()
    assert prefetches(leader.plan()) == []


def test_in_flight_prefetches_count_toward_depth() -> None:
    world, leader = make_leader(prefetch_depth=2)
    leader.train("noop", SHORT_RUN_MS)
    leader.apply(submission("head", TaskSpec("noop")))
    leader.place()
    tasks = [world.submit() for _ in range(4)]

    first = leader.plan()
    assert [task_id for task_id, _, _ in prefetches(first)] == tasks[:2]
    assert leader.plan() == ()
    leader.apply(*first)
    assert leader.in_flight == InFlight()
    assert leader.plan() == ()


def test_dropped_prefetch_is_proposed_again() -> None:
    world, leader = make_leader(prefetch_depth=2)
    leader.train("noop", SHORT_RUN_MS)
    tasks = [world.submit() for _ in range(3)]
    first = leader.plan()
    leader.in_flight.remove(first)
    leader.prefetcher.mark_dirty("n1")

    assert leader.plan() == first
    assert [task_id for task_id, _, _ in prefetches(first)] == tasks[1:]


def test_prefetching_does_not_starve_task_that_needs_free_slot() -> None:
    """A slot with prefetched tasks never becomes free, so prefetching pauses while a task needs a free slot."""
    world, leader = make_leader(prefetch_depth=2)
    leader.train("noop", SHORT_RUN_MS)
    first = world.submit("noop")
    world.occupy(first)
    leader.learn(world.effects)

    long = world.submit("sleep")  # not prefetched, because its run time is unknown
    later = [world.submit("noop") for _ in range(3)]
    leader.place()
    assert world.on_slot() == [first]

    leader.vacate(first)
    leader.place()
    assert world.on_slot() == [long]
    assert world.queue() == later


def test_previously_started_task_is_not_prefetched() -> None:
    world, leader = make_leader()
    leader.train("noop", SHORT_RUN_MS)
    crashed, head = world.submit(retries=3), world.submit()
    world.run(crashed, AttemptOutcome.CRASHED)
    world.occupy(head)
    leader.learn(world.effects)
    leader.place()

    assert world.on_slot() == [head]


def test_prefetched_task_is_retracted_when_another_slot_is_idle() -> None:
    world, leader = make_leader("n1", "n2", prefetch_depth=8)
    leader.train("noop", 9)
    head, second, third = (world.submit() for _ in range(3))
    world.occupy(head, "n1")
    world.prefetch(second, "n1")
    world.prefetch(third, "n1")

    assert leader.retractions() == [third]

    leader.disconnected = frozenset({"n2"})
    assert leader.retractions() == []

    leader.disconnected = frozenset()
    world.submit()
    # A queued task will take the idle slot.
    assert leader.retractions() == []


def test_task_behind_straggler_is_retracted_for_idle_slot() -> None:
    world, leader = make_leader("n1", "n2")
    leader.train("noop", SHORT_RUN_MS)
    head, second = world.submit(), world.submit()
    world.occupy(head, "n1")
    world.prefetch(second, "n1")
    assert leader.retractions() == []

    world.advance(LATE_MS + 1)
    assert leader.retractions() == [second]


@pytest.mark.parametrize("condition", ["stopping", "overdue"])
def test_task_behind_stalled_attempt_is_retracted_once(condition: str) -> None:
    world, leader = make_leader()
    leader.train("noop", SHORT_RUN_MS)
    head, second = world.submit(), world.submit()
    leader.place()
    assert leader.retractions() == []

    match condition:
        case "stopping":
            world.cancel(head)
        case "overdue":
            world.advance(OVERDUE_MS + 1)
    assert leader.retractions() == [second]

    attempt = world.attempt(second)
    stop = MarkStopping(second, attempt.number, attempt.token, StopReason.RETRACTED)
    leader.in_flight.add([stop])
    assert leader.retractions() == []
    leader.apply(stop)
    assert leader.retractions() == []


def test_cordon_retracts_prefetched_tasks() -> None:
    world, leader = make_leader()
    leader.train("noop", SHORT_RUN_MS)
    world.submit()
    second = world.submit()
    leader.place()

    world.set_eligibility("n1", Eligibility.CORDONED)
    leader.learn(world.effects)
    attempt = world.attempt(second)
    stop = MarkStopping(second, attempt.number, attempt.token, StopReason.RETRACTED)
    assert leader.plan() == (stop,)
    assert leader.retractions() == []


def test_prefetch_respects_required_labels() -> None:
    world, leader = make_leader("n1", "n2")
    leader.train("noop", SHORT_RUN_MS)
    world.set_labels("n2", ("gpu", "yes"))
    leader.learn(world.effects)
    heads = [world.submit() for _ in range(2)]
    leader.place()

    spec = TaskSpec("noop", require=(("gpu", "yes"),))
    gpu_tasks = [world.accept(submission(f"gpu {n}", spec)).first_task_id for n in range(2)]
    leader.place()
    assert world.on_slot("n1") == [heads[0]]
    assert world.on_slot("n2") == [heads[1], *gpu_tasks]


def test_no_prefetch_on_held_back_node() -> None:
    world, leader = make_leader(slots=2)
    leader.train("noop", SHORT_RUN_MS)
    first = [world.submit() for _ in range(2)]
    leader.place()

    wide = world.submit("noop", slots=2)
    later = [world.submit() for _ in range(2)]
    leader.place()
    assert world.on_slot() == first[:1]

    for task_id in first:
        leader.vacate(task_id)
        leader.place()
    assert world.executing() == {("n1", 0): wide, ("n1", 1): wide}
    assert world.queue() == later


def test_new_tasks_are_placed_in_their_submission_entry() -> None:
    _, leader = make_leader("n1", "n2", slots=2)
    single = submission("a", TaskSpec("noop"))
    array = submission("b", TaskSpec("render-tile"), ArrayRange(first_index=5, last_index=9))
    assert place_in_batch(leader, single, array) == [
        BatchPlacement(position=0, offset=0, node="n1", slot=0),
        BatchPlacement(position=1, offset=0, node="n2", slot=0),
        BatchPlacement(position=1, offset=1, node="n1", slot=1),
        BatchPlacement(position=1, offset=2, node="n2", slot=1),
    ]
    # In-flight commands now claim all slots.
    assert place_in_batch(leader, submission("c", TaskSpec("noop"))) == []


def test_new_tasks_are_placed_in_priority_order() -> None:
    _, leader = make_leader()
    low = submission("a", TaskSpec("noop"))
    high = submission("b", TaskSpec("noop", priority=1))
    assert place_in_batch(leader, low, high) == [BatchPlacement(position=1, offset=0, node="n1", slot=0)]


def test_new_tasks_are_not_placed_before_older_ones() -> None:
    world, leader = make_leader("n1", "n2")
    older = world.submit()
    batch = (submission("a", TaskSpec("noop")), submission("b", TaskSpec("sleep", ("1",))))
    assert place_in_batch(leader, *batch) == []
    leader.in_flight.add((Occupy(older, "n1", incarnation=1, slot=0),))
    assert place_in_batch(leader, *batch) == [BatchPlacement(position=0, offset=0, node="n2", slot=0)]


@pytest.mark.parametrize(
    "spec",
    [
        pytest.param(TaskSpec("noop", delay_ms=5), id="delayed"),
        pytest.param(TaskSpec("noop", slots=5), id="too many slots"),
        pytest.param(TaskSpec("unheard-of"), id="unknown kind"),
    ],
)
def test_new_tasks_that_must_wait_are_not_placed(spec: TaskSpec) -> None:
    _, leader = make_leader("n1", slots=4)
    assert place_in_batch(leader, submission("a", spec)) == []


def test_removing_in_flight_occupy_new_releases_slot() -> None:
    _, leader = make_leader()
    command = OccupyNew(position=0, offset=0, node="n1", incarnation=1, slot=0)
    leader.in_flight.add((command,))
    assert leader.in_flight.slots == {"n1": {0}}
    leader.in_flight.remove((command,))
    assert leader.in_flight == InFlight()


def test_all_tasks_finish_with_full_prefetch_queues() -> None:
    world, leader = make_leader("n1", "n2", "n3", prefetch_depth=1)
    leader.train("noop", SHORT_RUN_MS)
    tasks = [world.submit() for _ in range(12)]
    leader.place()
    while world.executing():
        for (node, _), task_id in world.executing().items():
            assert len(world.on_slot(node)) <= 2
            leader.vacate(task_id)
        leader.place()
    assert all(world.task(task_id).state is TaskState.SUCCEEDED for task_id in tasks)
