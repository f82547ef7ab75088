"""Tests for placing Python calls on nodes with different Python versions or missing modules.

If a call fails because a module is missing, the leader excludes that node for all calls from the same submitter.
`world.executing()` maps (node, slot) to a task id.
"""

from msgspec.structs import replace

from raftd.leader.attach.results import vacate_command
from raftd.scheduler.attach.messages import AttemptFinished
from raftd.scheduler.planning.exclusions import MAX_BACKOFF_MS, MAX_UNCHARGED_ATTEMPTS
from raftd.scheduler.reads.demand import WorkerOffer, estimate_demand
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.rules.occupy_vacate import REQUEUE_BACKOFF_MAX_MS
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.spec.reason_messages import describe_reason
from tests.raftd.scheduler.planning.leader import Leader, place_in_batch
from tests.raftd.scheduler.world import SchedulerWorld, submission
from tests.support.reasons import task_error

CALL = TaskSpec("python", ("3.11",), submitter_id="a")
"""A Python call from the client program "a". Its argument is the Python version that it needs."""

OTHER_SUBMITTER_CALL = replace(CALL, submitter_id="b")


def make_world(*versions: str) -> SchedulerWorld:
    """Return single-slot nodes n1, n2, ... with these Python versions."""
    world = SchedulerWorld()
    for number, version in enumerate(versions, 1):
        world.register(f"n{number}", kinds=("python",), labels=(("python", version),))
    return world


def submit_call(world: SchedulerWorld, spec: TaskSpec = CALL) -> int:
    return world.accept(submission(world.new_request_id(), spec)).first_task_id


def fail_on_missing_module(world: SchedulerWorld, task_id: int, node: str, module: str = "numpy") -> None:
    """Start a call on a node that is missing a module, report the failure, and wait out the requeue backoff."""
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
    # The leader excludes the node here. If another node could run the call, it also turns the failure into a requeue.
    report_to_commit = world.planner_state.exclusions.observe(world.state, report, world.now_ms)
    world.propose(vacate_command(report_to_commit))
    world.advance(REQUEUE_BACKOFF_MAX_MS)


def submit_for_version(world: SchedulerWorld, version: str) -> int:
    return submit_call(world, replace(CALL, args=(version,)))


def test_call_runs_only_on_matching_python_version() -> None:
    world = make_world("3.11", "3.12", "3.11")
    submit_for_version(world, "3.13")
    first_matching_id = submit_for_version(world, "3.12")
    submit_for_version(world, "3.12")
    world.place()
    assert world.executing() == {("n2", 0): first_matching_id}


def test_explain_lists_available_python_versions() -> None:
    world = make_world("3.11", "3.12", "3.11")
    unplaceable_id = submit_for_version(world, "3.13")

    summary = explain(world.state, world.task(unplaceable_id), world.now_ms).summary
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


def test_missing_module_requeues_call_without_counting_failure() -> None:
    world = make_world("3.11", "3.11")
    task_id = submit_call(world)

    fail_on_missing_module(world, task_id, "n1")

    assert world.task(task_id).state is TaskState.PENDING
    assert world.task(task_id).failures == 0


def test_placement_at_submission_skips_excluded_node() -> None:
    """The leader normally assigns a free slot in the same batch of commands that creates the task."""
    world = make_world("3.11", "3.11")
    fail_on_missing_module(world, submit_call(world), "n1")
    world.place()  # the requeued call takes n2, so only n1 is free

    placements = place_in_batch(Leader(world), submission(world.new_request_id(), CALL))

    assert placements == []


def test_submitter_avoids_node_with_missing_module_until_backoff_expires() -> None:
    world = make_world("3.11", "3.11")
    requeued_id = submit_call(world)
    fail_on_missing_module(world, requeued_id, "n1")
    world.place()  # the requeued call takes n2, so only n1 is free

    # Only another submitter may use n1.
    waiting_id = submit_call(world)
    unaffected_id = submit_call(world, OTHER_SUBMITTER_CALL)
    n1_verdict = explain(world.state, world.task(waiting_id), world.now_ms, memo=world.planner_state).nodes[0]
    assert "module was missing" in n1_verdict.reasons[0]
    world.place()
    assert world.executing() == {("n1", 0): unaffected_id, ("n2", 0): requeued_id}

    world.vacate(unaffected_id)
    world.advance(MAX_BACKOFF_MS)
    world.place()
    assert world.executing()["n1", 0] == waiting_id


def test_prefetched_calls_stay_off_excluded_node() -> None:
    world = make_world("3.11", "3.11")
    leader = Leader(world)
    leader.train("python", 20)  # calls of 20 ms are short enough to prefetch
    requeued_id = submit_call(world)
    fail_on_missing_module(world, requeued_id, "n1")
    later_ids = [submit_call(world), submit_call(world)]
    unaffected_id = submit_call(world, OTHER_SUBMITTER_CALL)
    world.occupy(unaffected_id, "n1")

    # Both later calls are prefetched behind the call on n2, and none behind the call on n1.
    leader.place()
    assert world.state.nodes["n2"].task_ids == (requeued_id, *later_ids)

    # n1 becomes idle, but the leader does not retract them to move them there.
    leader.vacate(unaffected_id)
    assert leader.retractions() == []


def make_world_without_numpy() -> tuple[SchedulerWorld, int]:
    """Return a world in which a call has missed numpy on n1 and n2, and its id. n3 has the wrong Python version."""
    world = make_world("3.11", "3.11", "3.12")
    task_id = submit_call(world)
    fail_on_missing_module(world, task_id, "n1", module="numpy")
    fail_on_missing_module(world, task_id, "n2", module="numpy")
    return world, task_id


def test_call_fails_if_module_is_missing_on_all_suitable_nodes() -> None:
    world, task_id = make_world_without_numpy()

    task = world.task(task_id)
    assert task.state is TaskState.FAILED
    assert describe_reason(task.reason) == "module numpy is missing on n1, n2: no numpy"


def test_later_call_fails_on_first_attempt_if_module_is_missing_everywhere() -> None:
    world, _ = make_world_without_numpy()
    task_id = submit_call(world)

    fail_on_missing_module(world, task_id, "n1", module="numpy")

    assert world.task(task_id).state is TaskState.FAILED


def test_module_missing_everywhere_does_not_affect_exclusion_for_another_module() -> None:
    world, _ = make_world_without_numpy()
    requeued_id = submit_call(world)
    fail_on_missing_module(world, requeued_id, "n1", module="scipy")
    submit_call(world)  # would take n1 if it were not excluded

    world.place()

    assert world.executing() == {("n2", 0): requeued_id}


def test_failure_reason_distinguishes_nodes_that_miss_different_modules() -> None:
    world, _ = make_world_without_numpy()
    task_id = submit_call(world)

    fail_on_missing_module(world, task_id, "n1", module="scipy")
    # An unrelated crash in between must not hide the attempt on n1.
    world.occupy(task_id, "n2")
    world.vacate(task_id, AttemptOutcome.CRASHED)
    fail_on_missing_module(world, task_id, "n2", module="torch")

    assert "torch is missing on n2, and another one on n1" in describe_reason(world.task(task_id).reason)


def test_call_fails_after_max_uncharged_attempts() -> None:
    """Requeues are limited even though n2 remains untried."""
    world = make_world("3.11", "3.11")
    task_id = submit_call(world)
    for _ in range(MAX_UNCHARGED_ATTEMPTS - 1):
        fail_on_missing_module(world, task_id, "n1")
        assert world.task(task_id).state is TaskState.PENDING

    fail_on_missing_module(world, task_id, "n1")
    assert world.task(task_id).state is TaskState.FAILED


def make_world_with_disjoint_modules() -> tuple[SchedulerWorld, int, int]:
    """Return a world in which only n1 has scipy and only n2 has numpy, and a call that has missed each."""
    world = make_world("3.11", "3.11")
    numpy_id, scipy_id = submit_call(world), submit_call(world)
    fail_on_missing_module(world, numpy_id, "n1", module="numpy")
    fail_on_missing_module(world, scipy_id, "n2", module="scipy")
    return world, numpy_id, scipy_id


def test_each_call_avoids_the_node_that_lacks_its_own_module() -> None:
    world, numpy_id, scipy_id = make_world_with_disjoint_modules()
    world.place()
    assert world.executing() == {("n1", 0): scipy_id, ("n2", 0): numpy_id}


def test_call_waiting_for_its_module_does_not_block_later_calls() -> None:
    world, _, scipy_id = make_world_with_disjoint_modules()
    world.occupy(other_id := submit_call(world, OTHER_SUBMITTER_CALL), "n2")
    world.place()
    assert world.executing() == {("n1", 0): scipy_id, ("n2", 0): other_id}


def test_new_calls_avoid_the_node_with_the_latest_missing_module() -> None:
    world, numpy_id, scipy_id = make_world_with_disjoint_modules()
    world.occupy(numpy_id, "n2")
    world.occupy(scipy_id, "n1")
    world.vacate(numpy_id)
    leader = Leader(world)
    assert place_in_batch(leader, submission(world.new_request_id(), CALL)) == []

    world.vacate(scipy_id)
    leader.train("python", 20)
    new_ids = (submit_call(world), submit_call(world))
    leader.place()
    assert world.state.nodes["n1"].task_ids[-2:] == new_ids
    assert not world.state.nodes["n2"].task_ids
