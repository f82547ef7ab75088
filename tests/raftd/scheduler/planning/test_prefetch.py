"""Tests for when the planner prefetches a task (queues it on a busy slot), and when it retracts one.

Only kinds that are known to be short are prefetched; ``leader.train(kind, run_ms)`` provides that knowledge. After a
direct change to ``world``, ``leader.learn`` notifies the planner. ``leader.plan`` leaves its commands in flight, and
``leader.place`` applies them.

The defaults are one node n1 with one slot, a prefetch depth of 4, and tasks of kind "noop". ``world.on_slot`` lists
the task that runs on a node's slot 0, followed by those prefetched behind it.
"""

from __future__ import annotations

import pytest

from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.planning.prefetch import (
    LATE_MS,
    MAX_WAIT_US,
    OVERDUE_MS,
    RunTimeEstimator,
)
from raftd.scheduler.state.commands import Command, MarkStopping, Occupy, RecordBlob
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, StopReason, TaskSpec, TaskState
from raftd.spec.file_names import PROJECT
from raftd.spec.records import BlobRef
from tests.raftd.scheduler.planning.leader import SHORT_RUN_MS, make_leader
from tests.raftd.scheduler.world import SchedulerWorld, submission

MAX_WAIT_MS = MAX_WAIT_US // 1_000
LONG_RUN_MS = 500  # above MAX_WAIT_MS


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
    leader.train("noop", round(0.4 * MAX_WAIT_MS))
    tasks = [world.submit() for _ in range(6)]
    leader.place()
    assert world.on_slot() == tasks[:3]


@pytest.mark.parametrize(
    ("running_kind", "queued_kind"),
    [
        pytest.param("sleep", "noop", id="short behind long"),
        pytest.param("noop", "sleep", id="long behind short"),
    ],
)
def test_no_prefetch_of_or_behind_long_tasks(running_kind: str, queued_kind: str) -> None:
    world, leader = make_leader()
    leader.train("sleep", LONG_RUN_MS)
    leader.train("noop", SHORT_RUN_MS)

    running = world.submit(running_kind)
    world.submit(queued_kind)
    leader.place()
    assert world.on_slot() == [running]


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
        return estimator.estimate_us("noop") is not None  # None above MAX_WAIT_MS

    for _ in range(2):
        observe(run_ms=1)
        assert is_short()

    # One long run makes the kind count as long, and two short runs do not undo that.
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
        world.advance(100_000)  # past the previous attempt's backoff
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
    # The proposal is dropped instead of applied, and the node is rescanned.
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


def test_program_with_project_is_not_prefetched() -> None:
    """A retry could no longer replace its project."""
    world, leader = make_leader()
    world.register("n2", kinds=("shell",))
    world.propose(RecordBlob(BlobRef("a" * 64, 1), ("n1",)))
    leader.train("shell", SHORT_RUN_MS)
    specs = [TaskSpec("shell", files=((name, "a" * 64),)) for name in ("in", "in", PROJECT)]
    tasks = [world.accept(submission(f"r{n}", spec)).first_task_id for n, spec in enumerate(specs)]
    leader.place()

    assert (world.on_slot("n2"), world.queue()) == (tasks[:2], tasks[2:])


def test_previously_started_task_is_not_prefetched() -> None:
    """Node loss is not charged to prefetched tasks, so one that kills nodes would never reach its crash limit."""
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
    # A task moves only if it would wait over 10 ms. Here `second` would wait about 9 ms, and `third` 18 ms.
    leader.train("noop", 9)
    head, second, third = (world.submit() for _ in range(3))
    world.occupy(head, "n1")
    world.prefetch(second, "n1")
    world.prefetch(third, "n1")

    assert leader.retractions() == [third]

    # An idle slot on a disconnected node does not count.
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
    assert leader.retractions() == []  # the regular plan retracts it, so the straggler check does not


def test_prefetch_respects_required_labels() -> None:
    world, leader = make_leader("n1", "n2")
    leader.train("noop", SHORT_RUN_MS)
    world.set_labels("n2", ("gpu", "yes"))
    leader.learn(world.effects)
    heads = [world.submit() for _ in range(2)]
    leader.place()

    gpu_tasks = [world.submit(require=(("gpu", "yes"),)) for _ in range(2)]
    leader.place()
    assert world.on_slot("n1") == [heads[0]]
    assert world.on_slot("n2") == [heads[1], *gpu_tasks]


def test_no_prefetch_on_held_back_node() -> None:
    world, leader = make_leader(slots=2)
    leader.train("noop", SHORT_RUN_MS)
    first = [world.submit() for _ in range(2)]
    leader.place()

    # The node is held back for this task. Prefetching the later ones would keep its slots busy.
    wide = world.submit("noop", slots=2)
    later = [world.submit() for _ in range(2)]
    leader.place()
    assert world.on_slot() == first[:1]

    for task_id in first:
        leader.vacate(task_id)
        leader.place()
    assert world.executing() == {("n1", 0): wide, ("n1", 1): wide}
    assert world.queue() == later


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
