"""A retry obeys the rules of the jobs it counts in, whatever their size."""

from collections.abc import Collection
from random import Random

import pytest

from raftd.scheduler.reads.job_progress import current_task_ids, with_retries
from raftd.scheduler.state.commands import SetPaused, SetPriority
from raftd.scheduler.state.model import ArraySpec, AttemptOutcome, Dependency, Settings, TaskSpec
from raftd.scheduler.state.replies import Accepted
from tests.raftd.scheduler.world import SchedulerWorld, job_resubmission, resubmission, submission
from tests.support import EFFORT

FAILED, SUCCEEDED = AttemptOutcome.FAILED, AttemptOutcome.SUCCEEDED
SIZE, WINDOW = 6, 3

any_size = pytest.mark.parametrize("max_array", [WINDOW, SIZE])


def runnable(world: SchedulerWorld) -> list[int]:
    return [task_id for task_id in world.queue() if not world.task(task_id).spec.paused]


class ArrayWorld(SchedulerWorld):
    """A cluster with the array j1, and one task that depends on it."""

    def __init__(self, max_array: int, max_running: int = 0, max_failures: int = 0) -> None:
        super().__init__(["n1"], slots=SIZE, settings=Settings(max_array=max_array))
        array = ArraySpec(0, SIZE - 1, max_failures, max_running=max_running)
        self.accept(submission("array", TaskSpec("noop"), array))
        self.dependent = self.submit_after(Dependency(1, True)).first_task_id

    def retry_failed(self, job_id: int = 1) -> list[int]:
        """Return the ids of the retries; empty if the request is rejected."""
        reply = self.do(job_resubmission(self.new_request_id(), job_id, failed_only=True))
        return list(reply.task_ids) if isinstance(reply, Accepted) else []

    def retry_task(self, task_id: int) -> Accepted:
        return self.accept(resubmission(self.new_request_id(), task_id))

    def work(self, failing: Collection[int] = (), count: int = 100) -> list[tuple[int | None, int]]:
        """Run up to ``count`` tasks, oldest first. Return the index and the priority of each."""
        runs: list[tuple[int | None, int]] = []
        while len(runs) < count and (queue := runnable(self)):
            task = self.task(min(queue))
            self.run(task.id, FAILED if task.array_index in failing else SUCCEEDED)
            runs.append((task.array_index, task.spec.priority))
        return runs

    def peak_concurrency(self) -> int:
        """Run everything as the planner places it. Return the most tasks that ran concurrently."""
        peak = 0
        self.place()
        while running := self.executing():
            peak = max(peak, len(running))
            self.end(min(running.values()))
            self.place()
        return peak


@any_size
def test_a_second_retry_skips_repaired_tasks(max_array: int) -> None:
    world = ArrayWorld(max_array)
    world.work(failing={1, 4})
    world.retry_failed()
    assert not world.retry_failed()
    world.work(failing={4})
    assert [world.task(new).array_index for new in world.retry_failed()] == [4]


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize("target", [{"task_id": 2}, {"job_id": 1}])
def test_a_requeued_dependent_stays_paused_until_resumed(target: dict[str, int], is_resumed: bool) -> None:
    world = SchedulerWorld(["n1"])
    world.submit_after(Dependency(world.submit()), count=1)
    world.do(SetPaused(True, target.get("task_id"), target.get("job_id")))
    world.run(1, FAILED)
    if is_resumed:
        world.do(SetPaused(False, target.get("task_id"), target.get("job_id")))
    note = world.accept(resubmission("retry", 1)).note
    world.run(3)
    assert runnable(world) == ([4] if is_resumed else [])
    assert note.partition("raftctl resume ")[2] == (
        "" if is_resumed else "t4" if "task_id" in target else "j1"
    )


@any_size
def test_resuming_both_jobs_starts_every_retry(max_array: int) -> None:
    world = ArrayWorld(max_array)
    world.do(SetPaused(True, job_id=1))
    world.cancel_job(1)
    world.retry_failed()
    assert not world.work()
    world.do(SetPaused(False, job_id=1))
    world.do(SetPaused(False, job_id=2))
    world.work()
    assert world.state.jobs[2].succeeded == SIZE


@any_size
def test_a_retry_has_the_current_priority_of_its_job(max_array: int) -> None:
    world = ArrayWorld(max_array)
    world.work(failing={0, 1}, count=2)
    world.do(SetPriority(priority=5, job_id=1))
    retries = [world.retry_task(1).first_task_id, *world.retry_failed()]
    assert [world.task(new).spec.priority for new in retries] == [5, 5]


def steered_history(seed: int, max_array: int) -> list[object]:
    """Return all that a user sees in a history in which at most ``WINDOW`` indexes ever fail."""
    random = Random(seed)
    limit = random.choice((0, 1, 2))
    world, flaky = ArrayWorld(max_array, limit), random.sample(range(SIZE), WINDOW)
    seen: list[object] = []
    for _ in range(25):
        task = world.state.tasks.get(current_task_ids(world.state, world.state.jobs[1])[random.choice(flaky)])
        dependent = world.state.effective_task(world.dependent)
        assert dependent is not None
        match random.randrange(8):
            case 0 | 1:
                seen.append(world.retry_failed())
            case 2 if task and task.state.terminal and task.failures:
                seen.append(world.retry_task(task.id).revived_count)
            case 3:
                seen.append(world.do(SetPaused(random.random() < 0.3, job_id=1)))
            case 4:
                seen.append(world.do(SetPriority(priority=random.randrange(3), job_id=1)))
            case 5:
                seen.append(world.do(SetPaused(random.random() < 0.5, dependent.id)))
            case _:
                seen.append(world.work(random.sample(flaky, 2), random.randint(1, 3)))
        job = with_retries(world.state, world.state.jobs[1])
        seen.append((job.pending, job.succeeded, job.failed, job.paused, dependent.state, dependent.spec))
    assert world.peak_concurrency() <= (limit or SIZE)
    return seen


def mass_failure_history(seed: int, max_array: int) -> list[object]:
    """Return which indexes run in a history in which whole jobs fail or are cancelled.

    Job counts and dependents are not compared: a retry replaces a task only if both have a record
    (docs/internals/decisions/scheduling.md).
    """
    random = Random(seed)
    world = ArrayWorld(max_array, random.choice((0, 1, 2)), random.choice((0, 0, 2)))
    world.cancel(world.dependent)
    seen: list[object] = []
    for _ in range(20):
        match random.randrange(5):
            case 0 | 1:
                seen.append(world.retry_failed())
            case 2:
                for job_id in range(1, world.state.next_job_id):
                    world.cancel_job(job_id)
            case _:
                seen.append(world.work(random.sample(range(SIZE), 4), random.randint(1, SIZE)))
    return seen


@pytest.mark.parametrize("seed", range(12 * EFFORT))
def test_users_see_the_same_with_a_small_and_a_large_max_array(seed: int) -> None:
    assert steered_history(seed, WINDOW) == steered_history(seed, SIZE)
    assert mass_failure_history(seed, WINDOW) == mass_failure_history(seed, SIZE)
