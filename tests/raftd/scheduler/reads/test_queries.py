"""Tests for the queries: executing tasks, free nodes, pages, counts and assignments."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.scheduler.reads import queries
from raftd.scheduler.reads.search import TaskMatcher
from raftd.scheduler.state.model import AttemptOutcome, StopReason, TaskSpec, TaskState
from raftd.scheduler.state.task_text import task_args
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


@given(
    limit=st.integers(1, 7),
    states=st.sets(st.sampled_from(TaskState)),
    filter_by_job=st.booleans(),
    newest_first=st.booleans(),
)
def test_task_pages_concatenate_to_full_list(
    limit: int, states: set[TaskState], filter_by_job: bool, newest_first: bool
) -> None:
    world = SchedulerWorld(["n1", "n2"])
    world.submit()
    job = world.submit_array(count=9)
    for _ in range(3):
        world.submit()
    first, second, third = job.task_ids[:3]
    world.run(first)
    world.run(second, AttemptOutcome.FAILED)
    world.cancel(third)
    world.occupy(job.task_ids[4], "n1")
    world.occupy(1, "n2")

    actual = []
    after = 0
    page_count = 0
    while True:
        page = queries.list_tasks(
            world.state,
            after=after,
            limit=limit,
            states=states,
            job_id=job.job_id if filter_by_job else None,
            newest_first=newest_first,
        )
        actual += [task.id for task in page.tasks]
        page_count += 1
        assert len(page.tasks) <= limit
        if page.next_after is None:
            break
        after = page.next_after

    expected = [
        task.id
        for task in world.state.tasks.values()
        if (not states or task.state in states) and (not filter_by_job or task.job_id == job.job_id)
    ]
    assert actual == (expected[::-1] if newest_first else expected)
    assert page_count <= len(actual) // limit + 1


@given(limit=st.integers(1, 4), unfinished_only=st.booleans(), newest_first=st.booleans())
def test_job_pages_concatenate_to_full_list(limit: int, unfinished_only: bool, newest_first: bool) -> None:
    world = SchedulerWorld(["n1"])
    jobs = [world.submit_array(count=1) for _ in range(5)]
    world.run(jobs[1].task_ids[0])

    actual: list[int] = []
    after: int | None = 0
    while after is not None:
        page = queries.list_jobs(
            world.state, after=after, limit=limit, unfinished_only=unfinished_only, newest_first=newest_first
        )
        actual += [job.id for job in page.jobs]
        after = page.next_after

    expected = [1, 3, 4, 5] if unfinished_only else [1, 2, 3, 4, 5]
    assert actual == (expected[::-1] if newest_first else expected)


def test_page_scans_bounded_number_of_records() -> None:
    world = SchedulerWorld(["n1"])
    for _ in range(2):
        world.accept(
            submission(world.new_request_id(), TaskSpec("noop"), ArrayRange(first_index=0, last_index=9_999))
        )
    rare = world.accept(submission("rare", TaskSpec("noop", name="rare"))).first_task_id

    pages = 1
    after = 0
    page = queries.list_tasks(world.state, after=after, name="rare")
    while not page.tasks:
        assert page.next_after is not None
        assert page.next_after - after <= queries.MAX_SCANNED
        pages += 1
        after = page.next_after
        page = queries.list_tasks(world.state, after=after, name="rare")

    assert [task.id for task in page.tasks] == [rare]
    assert pages == math.ceil(len(world.state.tasks) / queries.MAX_SCANNED)


@pytest.mark.parametrize(
    ("spec", "name_pattern", "text"),
    [
        (TaskSpec("noop", name="a" * 100), "*a" * 40 + "*b", ""),
        (TaskSpec("noop", ("{}" * 1_000,)), "", "b"),
    ],
    ids=["many stars", "long arguments"],
)
def test_expensive_search_examines_fewer_records(spec: TaskSpec, name_pattern: str, text: str) -> None:
    world = SchedulerWorld(["n1"])
    world.accept(submission(world.new_request_id(), spec, ArrayRange(first_index=0, last_index=199)))
    page = queries.list_tasks(world.state, search=TaskMatcher(name_pattern, text, lambda task: task))
    assert page.tasks == ()
    assert page.next_after in range(1, 199)


def test_terminal_state_filter_finds_rare_match_in_one_page() -> None:
    world = SchedulerWorld(["n1"])
    last = queries.MAX_SCANNED + 1_000
    world.submit_array(last)
    world.cancel(last)

    page = queries.list_tasks(world.state, states=[TaskState.FAILED, TaskState.CANCELLED])
    assert [task.id for task in page.tasks] == [last]
    assert page.next_after is None


def test_pages_without_matches_are_empty() -> None:
    world = SchedulerWorld(["n1"])
    assert queries.list_tasks(world.state, job_id=5).tasks == ()
    assert queries.list_tasks(world.state, after=10**9).tasks == ()
    assert world.state.jobs.get(5) is None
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
    task_id = job.task_ids[1]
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
    for is_last in (False, True):
        world.occupy(task_id)
        assert queries.build_assignment(world.task(task_id)).is_last is is_last
        world.vacate(task_id, AttemptOutcome.FAILED)
        world.advance(60_000)


def test_braces_are_not_replaced_without_array() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(args=("{}",))
    assert task_args(world.task(task_id)) == ("{}",)
