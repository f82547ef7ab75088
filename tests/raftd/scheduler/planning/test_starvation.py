"""No task starves under a continuous random mix of owners and resource requests."""

from __future__ import annotations

from random import Random

import pytest

from raftd.scheduler.planning.planner import InFlight, Observations, PlanningView, current_holds
from raftd.scheduler.state.commands import Occupy, Vacate
from raftd.scheduler.state.model import AttemptOutcome, Task, TaskSpec
from tests.raftd.scheduler.planning.costs import apply_unchecked
from tests.raftd.scheduler.planning.resources import cluster, resources, running
from tests.raftd.scheduler.world import SchedulerWorld, submission
from tests.support import EFFORT

MAX_ENDS = 400


def random_spec(random: Random, owner: str) -> TaskSpec:
    limits = {name: most for name, most in (("a", 1), ("b", 2)) if random.random() < 0.2}
    wanted = resources(random.choice((0, 0, 0, 1, 3, 6)), random.choice((0, 0, 0, 0.5, 1, 2)), **limits)
    slots = random.choice((1, 1, 1, 2, 4))
    return TaskSpec("sleep", owner=owner, slots=slots, resources=None if wanted == resources() else wanted)


def submit(world: SchedulerWorld, spec: TaskSpec) -> int:
    apply_unchecked(world, submission(world.new_request_id(), spec))
    return len(world.state.tasks)


def start_tasks(world: SchedulerWorld) -> list[Task]:
    """Start and return the runnable tasks, resubmitting each to keep the queue length constant."""
    started = []
    while commands := world.plan():
        apply_unchecked(world, *commands)
        started += [world.task(one.task_id) for one in commands if isinstance(one, Occupy)]
    for task in started:
        submit(world, task.spec)
    return started


def finish_oldest(world: SchedulerWorld, task_ids: set[int]) -> None:
    task_id = min(task_ids, key=lambda one: world.attempt(one).token)
    attempt = world.attempt(task_id)
    world.later(1_000)
    apply_unchecked(world, Vacate(task_id, attempt.number, attempt.token, AttemptOutcome.SUCCEEDED))


def has_spare_slots(world: SchedulerWorld) -> bool:
    view = PlanningView(world.state, InFlight(), memo=world.last_plan)
    kept = sum(
        held.task_class.slots for held in current_holds(view, Observations(), world.now_ms) if held.node
    )
    return sum(world.free().values()) > kept


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(25 * EFFORT))
def test_a_task_waits_for_ever_only_because_older_tasks_of_its_owner_never_end(seed: int) -> None:
    random = Random(seed)
    world, spec = cluster(random.randint(1, 3), slots=8), random_spec(random, "anna")
    # Tasks that never end may rightly keep a task of their own sort waiting.
    sizes = random.choice(([], [3] if spec.slots == 1 else [1, 1, 1]))
    endless = {submit(world, TaskSpec("sleep", owner="anna", slots=slots)) for slots in sizes}
    world.place()
    owners = random.choices(("anna", "ben", "carl"), k=random.randint(2, 5))
    for one in [random_spec(random, owner) for owner in owners] * 4:
        submit(world, one)
    for _ in range(8):
        start_tasks(world)
        finish_oldest(world, {*running(world)} - endless)
    task_id = submit(world, spec)
    for ends in range(MAX_ENDS):
        started = start_tasks(world)
        if task_id in running(world):
            return
        if ends > MAX_ENDS - 20:
            assert endless
            assert "anna" not in [task.spec.owner for task in started], "later tasks overtake it"
            assert not has_spare_slots(world)
        finish_oldest(world, {*running(world)} - endless)
