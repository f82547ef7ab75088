"""Tests for the queries: executing tasks, free nodes, counts and assignments.

``occupy`` starts a task (by default on slot 0 of n1), ``vacate`` finishes it, and ``run`` does both. An assignment is
what a node is told about an attempt that it must run.
"""

from raftd.scheduler.reads import queries
from raftd.scheduler.state.model import AttemptOutcome, StopReason, TaskSpec
from raftd.scheduler.state.task_text import task_args
from raftd.scheduler.state.wall_clock import EARLIEST_WALL_MS, WallClock
from raftd.spec.arrays import ArrayRange
from tests.raftd.scheduler.world import SchedulerWorld, submission


def test_executing_and_free_nodes_tables() -> None:
    world = SchedulerWorld(["n2", "n1"], slots=2)
    task_id = world.submit()
    world.occupy(task_id, "n2", slot=1)

    (row,) = queries.executing_rows(world.state)
    assert row.node == "n2"
    assert row.slot == 1
    assert row.task.id == task_id
    assert row.attempt.number == 1
    assert [(node.name, node.slots_free) for node in queries.free_nodes(world.state)] == [
        ("n1", 2),
        ("n2", 1),
    ]


def test_tasks_are_counted_by_state() -> None:
    world = SchedulerWorld(["n1"])
    succeeded, failed, cancelled, pending = (world.submit() for _ in range(4))
    world.run(succeeded)
    world.run(failed, AttemptOutcome.FAILED)
    world.cancel(cancelled)
    assert queries.count_tasks(world.state) == queries.TaskCounts(
        pending=1, running=0, succeeded=1, failed=1, cancelled=1
    )

    world.occupy(pending)
    assert queries.count_tasks(world.state).running == 1


def test_unknown_node_has_no_assignments() -> None:
    world = SchedulerWorld(["n1"])
    assert queries.node_assignments(world.state, "n9") == ()


def test_next_pending_is_in_placement_order() -> None:
    world = SchedulerWorld(["n1"], slots=1)
    low = world.submit("sleep", priority=-1)
    first, second = world.submit("noop"), world.submit("sleep")
    assert [task.id for task in queries.next_pending(world.state, limit=2)] == [first, second]
    assert world.queue() == [first, second, low]


def test_recently_finished_is_newest_first() -> None:
    world = SchedulerWorld(["n1"])
    tasks = [world.submit() for _ in range(4)]
    for task_id in (tasks[2], tasks[0], tasks[3]):
        world.advance(1)
        world.run(task_id)
    assert [task.id for task in queries.recently_finished(world.state, limit=2)] == [tasks[3], tasks[0]]


def test_assignment_substitutes_array_index() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    spec = TaskSpec(
        "render-tile",
        args=("{}", "--seed={}{}", "plain"),
        payload=b"scene",
        env=(("A", "1"),),
        run_timeout_ms=5_000,
    )
    job = world.accept(submission("job", spec, ArrayRange(first_index=7, last_index=9)))
    task_id = job.task_ids[1]  # array index 8
    token = world.occupy(task_id, slot=1).token

    (assignment,) = queries.node_assignments(world.state, "n1")
    assert assignment.args == ("8", "--seed=88", "plain")
    assert assignment.task_id == task_id
    assert assignment.attempt == 1
    assert assignment.token == token
    assert assignment.slot == 1
    assert assignment.payload == b"scene"
    assert assignment.env == {"A": "1"}
    assert assignment.array_index == 8
    assert assignment.job_id == job.job_id
    assert assignment.stop is None


def test_assignment_carries_stop_reason() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.cancel(task_id)
    (assignment,) = queries.node_assignments(world.state, "n1")
    assert assignment.stop is StopReason.CANCELLED


def test_assignment_flags_last_attempt() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=1)
    for is_last_attempt in (False, True):
        world.occupy(task_id)
        assert queries.build_assignment(world.task(task_id)).is_last_attempt is is_last_attempt
        world.vacate(task_id, AttemptOutcome.FAILED)
        world.advance(60_000)  # past the retry backoff


def test_braces_are_not_replaced_without_array() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(args=("{}",))
    assert task_args(world.task(task_id)) == ("{}",)


def test_period_matches_submission_or_finish() -> None:
    world = SchedulerWorld(["n1"])
    early, late, _ = world.submit(), world.submit(), world.submit()
    world.run(early)
    world.advance(1_000)
    world.run(late)
    new = world.submit()
    page = queries.list_tasks(world.state, since_wall_ms=world.state.wall_clock.wall_ms(world.now_ms))
    assert [task.id for task in page.tasks] == [late, new]


def test_failures_age_during_an_outage() -> None:
    world = SchedulerWorld(["n1"])
    times_ms = []
    for outcome in (AttemptOutcome.FAILED, AttemptOutcome.FAILED, AttemptOutcome.SUCCEEDED):
        world.advance(1_000)
        world.run(world.submit(), outcome=outcome)
        times_ms.append(world.now_ms)
    friday_ms, monday_ms = EARLIEST_WALL_MS, EARLIEST_WALL_MS + 3 * 86_400_000
    world.state.wall_clock = (
        WallClock().with_sample(times_ms[0], friday_ms).with_sample(times_ms[1], monday_ms)
    )

    for since_ms, count in ((friday_ms, 2), (monday_ms - 86_400_000, 1), (monday_ms, 1), (monday_ms + 1, 0)):
        assert queries.count_failed_since(world.state, since_ms) == count
