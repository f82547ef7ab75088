"""OOM victims rerun with backoff and fewer concurrent tasks on their machine.

The first kill limits a machine to half as many tasks as it was running, and at least one. A task that is killed again
halves its limit. The limit lasts while a victim runs on the machine or could start there soon.
"""

import pytest
from msgspec.structs import replace

from raftd.base.attempt_stats import AttemptStats, Usage
from raftd.scheduler.planning.throttle import DRAIN_TIMEOUT_MS, SIBLING_DRAIN_TIMEOUT_MS
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.rules.crashes import MAX_OOM_MACHINES
from raftd.scheduler.rules.occupy_vacate import REQUEUE_BACKOFF_MAX_MS
from raftd.scheduler.state.commands import Cancel, Command, SetPaused
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.spec.records import Backoff
from raftd.spec.resources import MIB, Resources
from tests.raftd.scheduler.planning.leader import SHORT_RUN_MS, Leader, make_leader
from tests.raftd.scheduler.planning.resources import running
from tests.raftd.scheduler.world import SchedulerWorld, registration, submission
from tests.support.reasons import OOM_KILL


def make_busy_machine(node_count: int, slots: int, task_count: int) -> SchedulerWorld:
    """Start a job on nodes that share memory. Task ids start at 1."""
    world = SchedulerWorld()
    for number in range(1, node_count + 1):
        world.propose(replace(registration(f"n{number}", slots=slots), machine_id="boot/1"))
    world.submit_array(task_count)
    world.place()
    return world


def oom_kill(world: SchedulerWorld, *task_ids: int) -> None:
    """OOM-kill tasks, and let their backoff expire."""
    for task_id in task_ids:
        world.vacate(task_id, AttemptOutcome.FAILED, reason=OOM_KILL)
    world.advance(REQUEUE_BACKOFF_MAX_MS)


@pytest.mark.parametrize("outcome", [AttemptOutcome.FAILED, AttemptOutcome.CRASHED])
def test_victim_is_requeued_with_backoff_and_no_charge(outcome: AttemptOutcome) -> None:
    world = make_busy_machine(node_count=1, slots=2, task_count=2)
    world.vacate(1, outcome, reason=OOM_KILL)

    task = world.task(1)
    assert task.state is TaskState.PENDING
    assert task.failures == 0
    assert task.crashes == 0
    assert task.not_before_ms > world.now_ms


@pytest.mark.parametrize(
    ("node_count", "slots"),
    [pytest.param(1, 4, id="one node"), pytest.param(4, 1, id="four nodes on one machine")],
)
def test_burst_of_kills_halves_concurrency_until_victims_finish(node_count: int, slots: int) -> None:
    world = make_busy_machine(node_count, slots, task_count=8)
    oom_kill(world, 1, 2, 3)

    # Task 4 survived, so one more may start. A placement counts even before it is applied.
    leader = Leader(world)
    in_flight = leader.plan()
    assert not leader.plan()
    leader.apply(*in_flight)
    assert running(world) == [1, 4]
    assert explain(world.state, world.task(2), world.now_ms).shortages == ("memory",)

    for task_id in (1, 2, 3):
        assert running(world) == [task_id, 4]
        world.vacate(task_id)
        world.place()
    assert running(world) == [4, 5, 6, 7]


def test_other_machines_are_not_throttled() -> None:
    world = make_busy_machine(node_count=1, slots=2, task_count=8)
    oom_kill(world, 1)
    world.register("n2", slots=4)
    world.place()
    assert world.free() == {"n1": 1}  # n2 is full, while n1 leaves a slot unused


def test_victim_that_runs_elsewhere_lifts_limit() -> None:
    world = make_busy_machine(node_count=1, slots=2, task_count=4)
    oom_kill(world, 1)
    world.register("n2", slots=1)
    world.place()  # moves the victim to n2
    world.place()  # refills n1
    assert running(world) == [1, 2, 3]

    # n1 may keep prefetched tasks again.
    world.prefetch(4, "n1", slot=0)
    assert not Leader(world).retractions()


def test_victim_in_long_retry_backoff_lifts_limit() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    spec = TaskSpec("noop", retries=1, backoff=Backoff(first_ms=600_000, max_ms=600_000))
    victim = world.accept(submission("victim", spec)).first_task_id
    world.place()
    oom_kill(world, victim)
    world.place()
    world.vacate(victim, AttemptOutcome.FAILED)  # an ordinary failure starts the retry backoff

    job = world.submit_array(count=2)
    world.place()
    assert running(world) == list(job.task_ids)


def test_victim_that_cannot_return_lifts_limit() -> None:
    world = SchedulerWorld(["n1"], slots=4)
    victim = world.submit(slots=4)
    world.place()
    oom_kill(world, victim)
    world.register("n1", slots=2, incarnation=2)  # restarts with too few slots for the victim
    job = world.submit_array(count=2)
    world.place()

    assert running(world) == list(job.task_ids)


def test_large_node_reaches_limit_of_one_without_charging_crash() -> None:
    world = make_busy_machine(node_count=1, slots=64, task_count=64)
    for limit in (32, 16, 8, 4, 2, 1):
        oom_kill(world, *running(world))
        world.place()
        assert len(running(world)) == limit
    assert not any(task.crashes for task in world.state.tasks.values())


@pytest.mark.parametrize(
    ("machine_count", "attempt_count"),
    [pytest.param(1, 3, id="one machine"), pytest.param(5, 4, id="several machines")],
)
def test_task_that_never_fits_fails(machine_count: int, attempt_count: int) -> None:
    """The first kill on each of up to two machines only throttles it. Two further kills fail the task."""
    world = SchedulerWorld([f"n{number + 1}" for number in range(machine_count)], slots=4)
    task_id = world.submit()
    for _ in range(attempt_count):
        world.place()
        oom_kill(world, task_id)
    assert world.task(task_id).reason == OOM_KILL.with_fields(attempts=attempt_count)
    assert len({attempt.node for attempt in world.task(task_id).attempts}) <= MAX_OOM_MACHINES

    # A manual retry starts without the old limits.
    world.retry(task_id)
    assert not world.state.indexes.oom_limits


def test_kill_beyond_memory_request_is_ordinary_failure() -> None:
    world = SchedulerWorld()
    world.register("n1", labels=(("mem", "1G"),))
    task_id = world.submit(resources=Resources(memory_mib=64))
    world.place()
    world.vacate(
        task_id, AttemptOutcome.FAILED, reason=OOM_KILL, stats=AttemptStats(usage=Usage(65 * MIB, cpu_ms=0))
    )
    assert world.task(task_id).state is TaskState.FAILED


def test_blocked_parent_does_not_count() -> None:
    world = make_busy_machine(node_count=1, slots=2, task_count=2)
    world.wait(1)  # task 1 blocks on other tasks
    oom_kill(world, 2)
    world.place()
    assert running(world) == [1, 2]


@pytest.mark.parametrize(
    ("job_size", "timeout_ms"),
    [
        pytest.param(1, DRAIN_TIMEOUT_MS, id="unrelated task"),
        pytest.param(2, SIBLING_DRAIN_TIMEOUT_MS, id="task of same job"),
    ],
)
def test_long_running_task_does_not_starve_victim(job_size: int, timeout_ms: int) -> None:
    """Task 2 uses up the limit of one task, but stops counting after a timeout."""
    world = make_busy_machine(node_count=1, slots=2, task_count=job_size)
    world.submit()  # becomes task 2 if the job has only one task
    world.place()
    world.vacate(1, AttemptOutcome.FAILED, reason=OOM_KILL)
    world.advance(timeout_ms - 1)
    assert not world.plan()

    world.advance(1)
    world.place()
    assert running(world) == [1, 2]


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(Cancel(task_id=1), id="cancel"),
        pytest.param(SetPaused(paused=True, task_id=1), id="pause"),
    ],
)
def test_cancelling_or_pausing_victim_lifts_limit(command: Command) -> None:
    world = make_busy_machine(node_count=1, slots=2, task_count=3)
    oom_kill(world, 1)
    world.propose(command)
    world.place()
    assert running(world) == [2, 3]


def test_throttled_machine_keeps_no_prefetched_tasks() -> None:
    world, leader = make_leader(slots=2)
    leader.train("noop", SHORT_RUN_MS)
    victim, survivor, prefetched, _ = [world.submit() for _ in range(4)]
    world.occupy(victim, "n1", slot=0)
    world.occupy(survivor, "n1", slot=1)
    world.prefetch(prefetched, "n1", slot=1)
    world.vacate(victim, AttemptOutcome.CRASHED, reason=OOM_KILL)

    assert not leader.plan()
    assert leader.retractions() == [prefetched]
