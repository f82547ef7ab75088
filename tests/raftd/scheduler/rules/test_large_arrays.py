"""Tests for large job arrays, whose task records are created lazily as earlier tasks finish.

With ``SMALL_WINDOW``, three unfinished tasks of an array have records. The rest are *unmaterialized*.
"""

from msgspec.structs import replace

from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.scheduler.reads.queries import TaskCounts, count_tasks
from raftd.scheduler.state.commands import Expire, SetPriority
from raftd.scheduler.state.model import AttemptOutcome, Condition, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import Affected
from raftd.scheduler.state.task_text import task_args
from raftd.spec.arrays import ArrayRange
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission

SMALL_WINDOW = Settings(array_window=3, max_queue=50)


def make_world(
    array: ArrayRange,
    after: tuple[Dependency, ...] = (),
    *,
    settings: Settings = SMALL_WINDOW,
    upstream_count: int = 0,
) -> SchedulerWorld:
    """Submit ``upstream_count`` single tasks and then the array, which is job 1. Task ids count from 1."""
    world = SchedulerWorld(["n1"], settings=settings)
    for _ in range(upstream_count):
        world.submit()
    world.accept(submission("r", TaskSpec("noop", ("{}",)), array, after))
    return world


def job_counts(world: SchedulerWorld, job_id: int = 1) -> dict[str, int]:
    """Return the job's nonzero task counts by state."""
    job = world.state.jobs[job_id]
    counts = {
        "pending": job.pending,
        "running": job.running,
        "succeeded": job.succeeded,
        "failed": job.failed,
        "cancelled": job.cancelled,
    }
    return {state: count for state, count in counts.items() if count}


def test_next_task_is_materialized_when_one_finishes() -> None:
    world = make_world(ArrayRange.each(list("abcdefg")))
    other = world.submit()
    assert other == 8  # the ids of all tasks of the array are reserved
    assert list(world.state.tasks.values()) == [world.task(task_id) for task_id in (1, 2, 3, 8)]
    assert job_counts(world) == {"pending": 7}

    for task_id in range(1, 8):
        assert task_args(world.task(task_id)) == ("abcdefg"[task_id - 1],)
        world.run(task_id)
        last_materialized = min(task_id + SMALL_WINDOW.array_window, 7)
        assert [task.id for task in world.state.tasks.values()] == [*range(1, last_materialized + 1), other]
    assert job_counts(world) == {"succeeded": 7}
    assert world.state.jobs[1].finished_at_ms


def test_snapshot_includes_unmaterialized_tasks() -> None:
    world = make_world(ArrayRange.each(list("abcde")))
    world.machine.state = decode_snapshot(encode_snapshot(world.state.freeze()))
    world.run(1)
    assert task_args(world.task(4)) == ("d",)


def test_cancel_includes_unmaterialized_tasks() -> None:
    world = make_world(ArrayRange(first_index=0, last_index=9))
    reply = world.cancel_job(1)
    assert reply == Affected(count=10, state=None)
    assert job_counts(world) == {"cancelled": 10}
    assert len(world.state.tasks) == SMALL_WINDOW.array_window
    assert count_tasks(world.state) == TaskCounts(pending=0, running=0, succeeded=0, failed=0, cancelled=10)


def test_large_array_respects_max_failures() -> None:
    world = make_world(ArrayRange(first_index=0, last_index=9, max_failures=2))
    for task_id in (1, 2):
        world.run(task_id, AttemptOutcome.FAILED)
    assert job_counts(world) == {"failed": 2, "cancelled": 8}


def test_large_array_respects_max_running() -> None:
    world = make_world(ArrayRange(first_index=0, last_index=9, max_running=2))
    for task_id in range(1, 11):
        assert len(world.queue()) == (2 if task_id < 10 else 1)
        world.run(task_id)


def test_large_array_waits_for_its_dependencies() -> None:
    world = make_world(
        ArrayRange(first_index=0, last_index=9),
        (Dependency(1), Dependency(2, condition=Condition.ANY)),
        upstream_count=2,
    )
    world.cancel(3)  # the task that takes its place has the same dependencies
    assert {world.task(task_id).after for task_id in (4, 5, 6)} == {world.task(4).after}
    assert world.queue() == [1, 2]

    world.run(1)
    world.run(2)
    assert world.queue() == [4, 5, 6]


def test_queue_timeout_starts_when_dependencies_finish() -> None:
    world = SchedulerWorld(["n1"], settings=SMALL_WINDOW)
    first = world.submit()
    spec = TaskSpec("noop", queue_timeout_ms=1_000)
    array = world.accept(submission("r", spec, ArrayRange(first_index=0, last_index=9), (Dependency(first),)))
    world.advance(5_000)
    world.run(first)

    # The timeout runs from here even for a task that gets its record 600 ms later, after a restart.
    world.advance(600)
    world.machine.state = decode_snapshot(encode_snapshot(world.state.freeze()))
    world.run(array.task_ids[0])
    created_later = array.task_ids[3]
    assert world.expect_rejection(Expire(created_later)) == "rejected"

    world.advance(400)
    world.propose(Expire(created_later))
    assert world.task(created_later).state is TaskState.FAILED


def test_failed_dependency_cancels_whole_array() -> None:
    world = make_world(ArrayRange(first_index=0, last_index=9), (Dependency(1),), upstream_count=1)
    world.cancel(1)
    assert job_counts(world) == {"cancelled": 10}

    # The same applies to an array that is submitted afterwards.
    world.accept(
        submission("late", TaskSpec("noop"), ArrayRange(first_index=0, last_index=9), (Dependency(1),))
    )
    assert job_counts(world, job_id=2) == {"cancelled": 10}


def test_new_priority_applies_to_unmaterialized_tasks() -> None:
    world = make_world(ArrayRange(first_index=0, last_index=9))
    reply = world.propose(SetPriority(priority=7, job_id=1))
    assert reply == Affected(count=10, state=None)
    world.run(1)
    assert world.task(4).spec.priority == 7


def test_unmaterialized_tasks_count_toward_max_queue() -> None:
    world = make_world(ArrayRange(first_index=0, last_index=44))  # leaves capacity for five tasks
    assert (
        world.expect_rejection(submission("more", TaskSpec("noop"), ArrayRange(first_index=0, last_index=5)))
        == "queue_full"
    )
    world.accept(submission("fits", TaskSpec("noop"), ArrayRange(first_index=0, last_index=4)))


def test_array_record_is_evicted_with_its_last_task() -> None:
    world = make_world(
        ArrayRange(first_index=0, last_index=9), settings=replace(SMALL_WINDOW, max_finished_tasks=0)
    )
    world.cancel_job(1)
    world.submit()  # eviction proceeds with each entry
    assert not world.state.arrays
    assert 1 not in world.state.jobs
    assert world.state.tasks.get(1) is None or world.task(1).state is TaskState.CANCELLED
