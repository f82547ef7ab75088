"""Tests for placing Python calls on nodes with different Python versions or missing modules."""

from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.leader.attach.results import vacate_command
from raftd.scheduler.planning.exclusions import MAX_BACKOFF_MS, MAX_UNCHARGED_ATTEMPTS
from raftd.scheduler.planning.planner import InFlight, Observations, PlanningView, place_new_tasks
from raftd.scheduler.reads.demand import WorkerOffer, estimate_demand
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.rules.occupy_vacate import REQUEUE_BACKOFF_MAX_MS
from raftd.scheduler.state.attach import AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome, Task, TaskSpec, TaskState
from tests.raftd.scheduler.planning.leader import Leader
from tests.raftd.scheduler.world import SchedulerWorld, submission
from tests.support.reasons import task_error

CALL = TaskSpec("python", ("3.11",), submitter_id="a")
"""A Python call from the client program "a". Its argument is the Python version that it needs."""


def make_world(*versions: str) -> SchedulerWorld:
    """Return single-slot nodes n1, n2, ... with these Python versions."""
    world = SchedulerWorld()
    for number, version in enumerate(versions, 1):
        world.register(f"n{number}", kinds=("python",), labels=(("python", version),))
    return world


def submit_call(world: SchedulerWorld, spec: TaskSpec = CALL) -> int:
    return world.accept(submission(world.new_request_id(), spec)).first_task_id


def fail_on_missing_module(world: SchedulerWorld, task_id: int, node: str, module: str = "numpy") -> Task:
    """Start a call on a node that is missing a module, and wait until it is runnable again."""
    occupied = world.occupy(task_id, node)
    report = AttemptFinished(
        task_id,
        occupied.attempt,
        occupied.token,
        AttemptOutcome.FAILED,
        task_error(f"no {module}").with_fields(module=module),
        result=None,
        blob_locations=(),
        started_at_ms=0,
        finished_at_ms=0,
    )
    world.propose(vacate_command(world.planner_state.exclusions.observe(world.state, report, world.now_ms)))
    world.advance(REQUEUE_BACKOFF_MAX_MS)
    return world.task(task_id)


def submit_for_version(world: SchedulerWorld, version: str) -> int:
    return submit_call(world, replace(CALL, args=(version,)))


def test_call_runs_only_on_matching_python_version() -> None:
    world = make_world("3.11", "3.12", "3.11")
    submit_for_version(world, "3.13")
    first = submit_for_version(world, "3.12")
    submit_for_version(world, "3.12")
    world.place()
    assert world.executing() == {("n2", 0): first}


def test_explain_lists_available_python_versions() -> None:
    world = make_world("3.11", "3.12", "3.11")
    unplaceable = submit_for_version(world, "3.13")

    summary = explain(world.state, world.task(unplaceable), world.now_ms).summary
    for fact in ("Python 3.13", "3.11 (n1, n3)", "3.12 (n2)"):
        assert fact in summary


def test_demand_depends_on_worker_python_version() -> None:
    world = make_world("3.11")
    submit_for_version(world, "3.13")
    submit_for_version(world, "3.12")

    # A worker of unknown version could run both pending calls; a 3.13 worker only one.
    assert estimate_demand(world.state, WorkerOffer(slots=1), world.now_ms).workers == 2
    assert (
        estimate_demand(world.state, WorkerOffer(slots=1, labels=(("python", "3.13"),)), world.now_ms).workers
        == 1
    )


def test_submitter_avoids_node_with_missing_module_until_backoff_expires() -> None:
    world = make_world("3.11", "3.11")
    first = fail_on_missing_module(world, submit_call(world), "n1")
    assert first.state is TaskState.PENDING
    assert first.failures == 0

    # The call moves to n2. Although n1 is free, it gets no new call from this submitter.
    world.place()
    view = PlanningView(world.state, InFlight(), memo=world.planner_state)
    assert not place_new_tasks(view, Observations(), [submission("new", CALL)], world.now_ms)

    # Only another submitter may use n1.
    second = submit_call(world)
    other = submit_call(world, replace(CALL, submitter_id="b"))
    verdict = explain(world.state, world.task(second), world.now_ms, memo=world.planner_state).nodes[0]
    assert "module was missing" in verdict.reasons[0]
    world.place()
    assert world.executing() == {("n1", 0): other, ("n2", 0): first.id}

    world.vacate(other)
    world.advance(MAX_BACKOFF_MS)
    world.place()
    assert world.executing()["n1", 0] == second


def test_excluded_node_causes_no_prefetch_or_retraction() -> None:
    world = make_world("3.11", "3.11")
    leader = Leader(world)
    leader.train("python", 20)  # calls of 20 ms are short enough to prefetch
    calls = [
        fail_on_missing_module(world, submit_call(world), "n1").id,
        submit_call(world),
        submit_call(world),
    ]
    other = submit_call(world, replace(CALL, submitter_id="b"))
    world.occupy(other, "n1")

    leader.place()
    assert world.state.nodes["n2"].task_ids == tuple(calls)

    # n1 becomes idle, but the calls that are prefetched on n2 must not move there.
    leader.vacate(other)
    assert leader.retractions() == []


def test_call_fails_if_module_is_missing_on_all_suitable_nodes() -> None:
    world = make_world("3.11", "3.11", "3.12")
    task_id = submit_call(world)
    fail_on_missing_module(world, task_id, "n1")
    failed = fail_on_missing_module(world, task_id, "n2")
    assert failed.state is TaskState.FAILED
    assert describe_reason(failed.reason) == "module numpy is missing on n1, n2: no numpy"

    # The next call that needs the module fails on its first attempt.
    next_call = fail_on_missing_module(world, submit_call(world), "n1")
    assert next_call.state is TaskState.FAILED

    # A call that misses a different module on n1 may still try n2. The next call avoids n1 too.
    other = fail_on_missing_module(world, submit_call(world), "n1", "scipy")
    submit_call(world)
    world.place()
    assert world.executing() == {("n2", 0): other.id}

    # Requeue that call, so that it can miss a third module on n2.
    world.vacate(other.id, AttemptOutcome.CRASHED)
    failed = fail_on_missing_module(world, other.id, "n2", "torch")
    assert "missing on n2, and another one on n1" in describe_reason(failed.reason)


def test_call_fails_after_max_uncharged_attempts() -> None:
    world = make_world("3.11", "3.11")
    task_id = submit_call(world)
    states = [fail_on_missing_module(world, task_id, "n1").state for _ in range(MAX_UNCHARGED_ATTEMPTS)]
    assert states == [TaskState.PENDING] * (MAX_UNCHARGED_ATTEMPTS - 1) + [TaskState.FAILED]
