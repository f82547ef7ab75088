"""Tests for the retention limits on finished tasks and request ids.

Eviction happens only while an entry is applied; ``world.apply()`` applies an empty one. The *count limit* is
``max_finished_tasks``. The *byte limit* is ``max_queue_memory_bytes``, which applies to finished and unfinished tasks
separately.
"""

from typing import Any

from raftd.scheduler.rules import retention
from raftd.scheduler.state.commands import Cancel
from raftd.scheduler.state.model import Dependency, TaskSpec
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission


def retained_ids(world: SchedulerWorld) -> list[int]:
    return [task.id for task in world.state.tasks.values()]


def test_count_limit_evicts_oldest_finished_tasks() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=2))
    tasks = [world.submit() for _ in range(4)]
    for task_id in (tasks[1], tasks[0], tasks[2]):
        world.advance(1)
        world.run(task_id)
    assert retained_ids(world) == [tasks[0], tasks[2], tasks[3]]


def test_finished_tasks_expire_after_retention() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(task_retention_ms=1_000))
    old, running, pending = world.submit(), world.submit(), world.submit()
    world.run(old)
    world.occupy(running)
    world.advance(1_000)
    world.apply()
    assert retained_ids(world) == [old, running, pending]

    world.advance(1)
    world.apply()
    assert retained_ids(world) == [running, pending]


def test_evictions_per_entry_are_bounded() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(task_retention_ms=1_000))
    job = world.accept(submission("job", TaskSpec("noop"), ArrayRange(0, 499)))
    world.propose(Cancel(job_id=job.job_id))
    world.advance(10_000)

    before = len(world.state.tasks)
    rounds = 0
    while len(world.state.tasks):
        world.apply()
        assert before - len(world.state.tasks) <= retention._BASE_BUDGET
        before = len(world.state.tasks)
        rounds += 1
    assert rounds > 20  # 500 tasks at 16 per entry


def test_eviction_backlog_drains_over_later_entries() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=0))
    for _ in range(10):
        job = world.accept(submission(world.new_request_id(), TaskSpec("noop"), ArrayRange(0, 99)))
        world.propose(Cancel(job_id=job.job_id))

    # Enough entries to evict 1,000 tasks at 16 per entry.
    for _ in range(70):
        world.apply()
    assert len(world.state.tasks) == 0


def test_job_is_deleted_with_its_last_task() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=1))
    job = world.submit_array(3)
    assert job.job_id is not None
    for task_id in job.task_ids:
        world.advance(1)
        world.run(task_id)
    record = world.state.jobs[job.job_id]
    assert record.succeeded == 3
    assert record.evicted_count == 2
    assert record.total == 3

    world.run(world.submit())
    assert world.state.jobs.get(job.job_id) is None


def test_request_id_outlives_its_task() -> None:
    settings = Settings(task_retention_ms=1_000, request_retention_ms=5_000)
    world = SchedulerWorld(["n1"], settings=settings)
    world.run(world.submit(request_id="a"))
    world.advance(1_001)
    world.apply()
    assert retained_ids(world) == []
    assert world.state.requests.get("a") is not None

    world.advance(4_000)
    world.apply()
    assert world.state.requests.get("a") is None


def submit_and_cancel(world: SchedulerWorld, owner: str, count: int = 1, **fields: Any) -> list[int]:
    """Create finished tasks that are newer than all previous ones, and return their ids."""
    world.advance(1)
    spec = TaskSpec("noop", owner=owner, **fields)
    job = world.accept(submission(world.new_request_id(), spec, ArrayRange(0, count - 1)))
    world.propose(Cancel(job_id=job.job_id))
    return list(job.task_ids)


def test_count_limit_applies_per_owner() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=5))
    anna_tasks = submit_and_cancel(world, "anna", count=3)
    sam_jobs = [submit_and_cancel(world, "sam", count=5) for _ in range(3)]
    assert retained_ids(world) == anna_tasks + sam_jobs[-1]


def test_byte_limit_evicts_oldest_tasks_of_largest_owner() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=100_000))
    anna_tasks = submit_and_cancel(world, "anna", args=("x" * 30_000,))
    sam_jobs = [submit_and_cancel(world, "sam", args=("x" * 20_000,)) for _ in range(9)]
    # Beside anna's 30 kB, three of sam's 20 kB jobs fit.
    assert retained_ids(world) == [*anna_tasks, *sam_jobs[-3], *sam_jobs[-2], *sam_jobs[-1]]


def test_byte_limit_breaks_ties_by_owner_name() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=100_000))
    ben_tasks = submit_and_cancel(world, "ben", args=("x" * 60_000,))
    submit_and_cancel(world, "ada", args=("x" * 60_000,))
    assert retained_ids(world) == ben_tasks


def test_results_count_toward_byte_limit() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=10_000))
    tasks = world.submit_array(5).task_ids
    for task_id in tasks:
        world.occupy(task_id)
        world.vacate(task_id, result=bytes(4_000))
    assert retained_ids(world) == list(tasks[-2:])


def test_large_task_evicts_enough_small_tasks_immediately() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=70_000))
    submit_and_cancel(world, "sam", count=500)
    large = submit_and_cancel(world, "sam", args=("x" * 60_000,))
    assert world.state.indexes.finished_sizes.size_bytes <= 70_000
    assert retained_ids(world)[-1:] == large


def test_array_parameters_count_toward_byte_limit() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(array_window=1, max_queue_memory_bytes=100_000))
    # The values take 600 * 100 bytes, so only one array fits.
    array = ArrayRange.each([f"{number:0100}" for number in range(600)])
    for job_id in (1, 2):
        world.accept(submission(world.new_request_id(), TaskSpec("noop"), array))
        world.cancel_job(job_id)
    assert list(world.state.arrays) == [2]


def test_retained_files_of_evicted_tasks_count_toward_byte_limit() -> None:
    """A job that others depend on keeps its evicted tasks' output file names until it finishes."""
    world = SchedulerWorld(["n1"], settings=Settings(max_finished_tasks=0))
    job = world.submit_array(2)
    world.submit_after(Dependency(job.job_id or 0, job=True))
    first, last = job.task_ids

    # The file names take 100 * 200 bytes.
    files = tuple((f"{number:0200}", BlobRef("a" * 64, size_bytes=1)) for number in range(100))
    world.occupy(first)
    world.vacate(first, output_files=files)
    assert first not in retained_ids(world)
    assert world.state.indexes.inputs.memory_bytes > 20_000

    world.occupy(last)
    world.vacate(last)
    assert world.state.indexes.inputs.memory_bytes + world.state.indexes.finished_sizes.size_bytes < 1_000


def test_per_argument_overhead_counts_toward_byte_limit() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=100_000))
    args = ("ab",) * 1_000  # 2 kB of text, but about 60 kB with overhead
    first = world.submit(args=args)
    assert world.expect_rejection(submission("second", TaskSpec("noop", args=args))) == "queue_full"

    # The overhead counts for finished tasks too, so the second one evicts the first.
    world.cancel(first)
    second_ids = submit_and_cancel(world, owner="", args=args)
    assert retained_ids(world) == second_ids
