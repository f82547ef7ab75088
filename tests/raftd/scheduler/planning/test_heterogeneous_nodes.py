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


def with_nodes(*versions: str) -> SchedulerWorld:
    world = SchedulerWorld()
    for number, version in enumerate(versions, 1):
        world.register(f"n{number}", kinds=("python",), labels=(("python", version),))
    return world


def call(world: SchedulerWorld, spec: TaskSpec = CALL) -> int:
    return world.accept(submission(world.new_request_id(), spec)).first_task_id


def fail_on_missing_module(world: SchedulerWorld, task_id: int, node: str, module: str = "numpy") -> Task:
    """Start a call on a node that is missing a module, and wait until it is runnable again."""
    placed = world.occupy(task_id, node)
    end = AttemptFinished(
        task_id,
        placed.attempt,
        placed.token,
        AttemptOutcome.FAILED,
        task_error(f"no {module}").with_fields(module=module),
        None,
        (),
        0,
        0,
    )
    world.do(vacate_command(world.last_plan.exclusions.observe(world.state, end, world.now_ms)))
    world.later(REQUEUE_BACKOFF_MAX_MS)
    return world.task(task_id)


def test_a_call_goes_only_to_nodes_with_its_python() -> None:
    world = with_nodes("3.11", "3.12", "3.11")
    lonely, first, _ = [call(world, replace(CALL, args=(one,))) for one in ("3.13", "3.12", "3.12")]
    world.place()
    assert world.executing() == {("n2", 0): first}
    summary = explain(world.state, world.task(lonely), world.now_ms).summary
    assert summary == "t1 is waiting for a node with Python 3.13; the nodes have 3.11 (n1, n3) and 3.12 (n2)"
    assert estimate_demand(world.state, WorkerOffer(1), world.now_ms).workers == 2
    assert estimate_demand(world.state, WorkerOffer(1, (("python", "3.13"),)), world.now_ms).workers == 1


def test_a_program_avoids_a_node_without_its_module_for_a_minute() -> None:
    world = with_nodes("3.11", "3.11")
    first = fail_on_missing_module(world, call(world), "n1")
    assert (first.state, first.failures) == (TaskState.PENDING, 0)
    world.place()
    view = PlanningView(world.state, InFlight(), memo=world.last_plan)
    assert not place_new_tasks(view, Observations(), [submission("new", CALL)], world.now_ms)
    second, other = call(world), call(world, replace(CALL, submitter_id="b"))
    verdict = explain(world.state, world.task(second), world.now_ms, memo=world.last_plan).nodes[0]
    assert "module was missing" in verdict.reasons[0]
    world.place()
    assert world.executing() == {("n1", 0): other, ("n2", 0): first.id}
    world.end(other)
    world.later(MAX_BACKOFF_MS)
    world.place()
    assert world.executing()["n1", 0] == second


def test_calls_are_neither_reserved_on_an_avoided_node_nor_withdrawn_for_it() -> None:
    world = with_nodes("3.11", "3.11")
    leader = Leader(world)
    leader.train("python", 20)
    calls = [fail_on_missing_module(world, call(world), "n1").id, call(world), call(world)]
    world.occupy(other := call(world, replace(CALL, submitter_id="b")))
    leader.place()
    assert world.state.nodes["n2"].task_ids == tuple(calls)
    leader.end(other)
    assert leader.retractions() == []


def test_a_call_fails_if_all_nodes_that_fit_lack_its_module() -> None:
    world = with_nodes("3.11", "3.11", "3.12")
    failed = fail_on_missing_module(world, fail_on_missing_module(world, call(world), "n1").id, "n2")
    assert failed.state is TaskState.FAILED
    assert describe_reason(failed.reason) == "module numpy is missing on n1, n2: no numpy"
    assert fail_on_missing_module(world, call(world), "n1").state is TaskState.FAILED
    other = fail_on_missing_module(world, call(world), "n1", "scipy")
    call(world)
    world.place()
    assert world.executing() == {("n2", 0): other.id}, "n2 may have this module"
    world.end(other.id, AttemptOutcome.CRASHED)
    assert "missing on n2, and another one on n1" in describe_reason(
        fail_on_missing_module(world, other.id, "n2", "torch").reason
    )


def test_a_call_fails_after_ten_returns() -> None:
    world = with_nodes("3.11", "3.11")
    task_id = call(world)
    states = [fail_on_missing_module(world, task_id, "n1").state for _ in range(MAX_UNCHARGED_ATTEMPTS)]
    assert states == [TaskState.PENDING] * 9 + [TaskState.FAILED]
