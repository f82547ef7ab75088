"""Tests for task graphs (DAGs)."""

import re
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.scheduler.rules import dependencies
from raftd.scheduler.state.commands import GraphEdge, GraphTask, SubmitGraph
from raftd.scheduler.state.model import AttemptOutcome, Condition, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, JobChanged, Rejection
from raftd.scheduler.validation.submissions import find_cycle
from raftd.spec.limits import MAX_PAYLOAD_BYTES
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, graph

NOOP = TaskSpec("noop")
P, S, F, C = TaskState.PENDING, TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED


def after(*positions: int, spec: TaskSpec = NOOP, others: tuple[Dependency, ...] = ()) -> GraphTask:
    return GraphTask(spec, tuple(GraphEdge(position) for position in positions), others)


DIAMOND = (after(), after(0), after(0), after(1, 2))


def rejection_message(world: SchedulerWorld, command: SubmitGraph) -> str:
    reply = world.do(command)
    assert isinstance(reply, Rejection)
    return reply.message


def test_a_diamond_shaped_graph_runs_in_order_as_one_job() -> None:
    world = SchedulerWorld(["n1"])
    world.submit()
    reply = world.accept(graph("d", *DIAMOND))
    assert reply == Accepted(first_task_id=2, count=4, job_id=1)
    job = world.state.jobs[1]
    assert (job.name, job.kind, job.total, job.pending) == ("graph", "", 4, 4)
    top, left, right, bottom = reply.task_ids
    assert world.task(bottom).after == (Dependency(left), Dependency(right))
    assert {world.task(task_id).job_id for task_id in reply.task_ids} == {1}
    assert {world.task(task_id).array_index for task_id in reply.task_ids} == {None}
    assert world.queue() == [1, top]
    world.run(top)
    assert world.queue() == [1, left, right]
    world.run(right)
    world.run(left)
    assert world.queue() == [1, bottom]
    world.run(bottom)
    assert [effect.change for effect in world.last_effects(JobChanged)] == ["finished"]
    assert world.state.jobs[1].succeeded == 4


def test_a_task_can_depend_on_a_later_position() -> None:
    world = SchedulerWorld(["n1"])
    reply = world.accept(graph("d", after(2), after(0), after()))
    assert world.queue() == [reply.task_ids[2]]


def test_a_failure_in_a_graph_cancels_only_its_dependents() -> None:
    world = SchedulerWorld(["n1"])
    tasks = (after(), after(0), GraphTask(NOOP, (GraphEdge(0, Condition.ANY),)), after(1), after())
    ids = world.accept(graph("d", *tasks)).task_ids
    world.run(ids[0], AttemptOutcome.FAILED)
    assert [world.task(task_id).state for task_id in ids] == [F, C, P, C, P]
    assert world.queue() == [ids[2], ids[4]]
    job = world.state.jobs[1]
    assert (job.failed, job.cancelled, job.pending) == (1, 2, 2)


def test_a_graph_is_stopped_by_max_failures_and_by_a_cancel() -> None:
    world = SchedulerWorld(["n1"])
    ids = world.accept(graph("d", after(), after(), after(1), max_failures=1)).task_ids
    world.run(ids[0], AttemptOutcome.FAILED)
    assert [world.task(task_id).state for task_id in ids] == [F, C, C]
    other = world.accept(graph("e", *DIAMOND))
    world.cancel_job(other.job_id or 0)
    assert {world.task(task_id).state for task_id in other.task_ids} == {C}
    assert not world.state.indexes.dependents


def test_graphs_and_other_tasks_can_depend_on_each_other() -> None:
    world = SchedulerWorld(["n1"])
    gate, bad = world.submit(), world.submit()
    world.run(bad, AttemptOutcome.FAILED)
    others = (Dependency(gate),)
    ids = world.accept(
        graph("d", after(others=others), after(0), after(others=(Dependency(bad),)), after(2))
    ).task_ids
    assert [world.task(task_id).state for task_id in ids] == [P, P, C, C]
    last = world.submit_after(Dependency(1, job=True, condition=Condition.ANY)).first_task_id
    assert world.queue() == [gate]
    for task_id in (gate, ids[0], ids[1]):
        world.run(task_id)
    assert world.queue() == [last]


def test_a_repeated_graph_is_accepted_once_and_another_with_its_id_is_refused() -> None:
    world = SchedulerWorld(["n1"])
    first = world.accept(graph("d", *DIAMOND))
    assert world.accept(graph("d", *DIAMOND)) == Accepted(first.first_task_id, 4, 1, duplicate=True)
    assert world.expect_rejection(graph("d", *DIAMOND[:3])) == "request_id_conflict"
    assert world.expect_rejection(graph("d", *DIAMOND[:3], after(1))) == "request_id_conflict"
    assert world.expect_rejection(graph("d", *DIAMOND, max_failures=1)) == "request_id_conflict"


@pytest.mark.parametrize(
    ("tasks", "named"),
    [
        ((after(0),), "0, 0"),
        ((after(1), after(0)), "0, 1, 0"),
        ((after(), after(0, 3), after(1), after(2)), "1, 3, 2, 1"),
        (
            (after(), GraphTask(TaskSpec("noop"), (GraphEdge(2),), key="build"), after(1)),
            "'build', 2, 'build'",
        ),
    ],
)
def test_a_graph_with_a_cycle_is_refused_with_its_positions(tasks: tuple[GraphTask, ...], named: str) -> None:
    world = SchedulerWorld(["n1"])
    assert world.expect_rejection(graph("d", *tasks)) == "invalid_request"
    assert (
        rejection_message(world, graph("d", *tasks))
        == f"dependency cycle (each task depends on the next): {named}"
    )


def test_only_the_beginning_of_a_long_cycle_is_listed() -> None:
    world = SchedulerWorld(["n1"])
    tasks = tuple(after((position + 1) % 500) for position in range(500))
    message = rejection_message(world, graph("d", *tasks))
    assert message.endswith("6, 7, 492 more, and so on")
    assert len(message) < 200


@pytest.mark.parametrize(
    ("tasks", "code", "named"),
    [
        ((), "invalid_request", "1 to 5"),
        ((after(),) * 6, "invalid_request", "1 to 5"),
        ((after(), after(2)), "invalid_request", "task 1 of the graph: .* 0 to 1"),
        ((after(), after(2**32 - 1)), "invalid_request", "task 1"),
        ((after(), after(spec=TaskSpec("unheard-of"))), "unknown_kind", "task 1"),
        ((after(), after(spec=TaskSpec("noop", slots=0))), "invalid_request", "task 1"),
        (
            (after(spec=TaskSpec("noop", payload=bytes(MAX_PAYLOAD_BYTES + 1))),),
            "payload_too_large",
            "task 0",
        ),
        ((after(), after(0, 0, 0, 0)), "invalid_request", "task 1 .* has 4 dependencies .limit: 3"),
        ((after(), after(others=(Dependency(77),))), "task_not_found", "task 1"),
        # The new tasks and their job will get the id 1 and higher ids, but ``others`` may only name existing ones.
        ((after(), after(others=(Dependency(1),))), "task_not_found", "task 1"),
        ((after(), after(others=(Dependency(1, job=True),))), "job_not_found", "task 1"),
    ],
)
def test_a_graph_over_a_limit_is_refused_with_the_position_of_the_task(
    tasks: tuple[GraphTask, ...], code: str, named: str
) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_graph_tasks=5, max_dependencies=3))
    assert world.expect_rejection(graph("d", *tasks)) == code
    assert re.search(named, rejection_message(world, graph("d", *tasks)))


def test_a_graph_that_does_not_fit_into_the_queue_can_be_retried() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue=4))
    first = world.submit()
    assert world.expect_rejection(graph("d", *DIAMOND)) == "queue_full"
    world.run(first)
    assert world.accept(graph("d", *DIAMOND)).count == 4


def test_a_graph_with_too_many_dependencies_in_total_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dependencies, "MAX_EDGES", 3)
    assert SchedulerWorld(["n1"]).expect_rejection(graph("d", *DIAMOND)) == "invalid_request"


def test_files_of_earlier_tasks_count_as_dependencies_of_a_graph(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_dependencies=2))
    first = [world.submit() for _ in range(3)]
    two, three = (TaskSpec("noop", inputs=tuple(f"t{one}" for one in first[:count])) for count in (2, 3))
    assert "the task has 3 dependencies (limit: 2)" in rejection_message(world, graph("a", after(spec=three)))
    monkeypatch.setattr(dependencies, "MAX_EDGES", 3)
    assert "4 dependencies in total" in rejection_message(world, graph("b", after(spec=two), after(spec=two)))
    world.accept(graph("c", after(spec=two)))


def test_a_graph_needs_a_request_id_and_a_valid_max_failures() -> None:
    world = SchedulerWorld(["n1"])
    for request_id in ("", "x" * 129):
        assert world.expect_rejection(graph(request_id, after())) == "invalid_request"
    assert world.expect_rejection(graph("d", after(), max_failures=2**63)) == "invalid_request"


def test_equal_specs_of_a_graph_are_stored_once() -> None:
    world = SchedulerWorld(["n1"])
    tasks = tuple(after(spec=TaskSpec("noop", args=("x" * 2000,))) for _ in range(9))
    specs = [world.task(task_id).spec for task_id in world.accept(graph("d", *tasks)).task_ids]
    assert all(spec is specs[0] for spec in specs)


@given(
    st.integers(1, 30).flatmap(
        lambda count: st.lists(
            st.lists(st.integers(0, count - 1), max_size=3), min_size=count, max_size=count
        )
    )
)
def test_find_cycle_finds_a_cycle_exactly_if_there_is_one(edges: list[list[int]]) -> None:
    cycle = find_cycle(edges)
    if cycle:
        assert all(following in edges[one] for one, following in pairwise((*cycle, cycle[0])))
        assert len(set(cycle)) == len(cycle)
        return
    # Without a cycle, there is always a task whose dependencies have all been removed.
    left = set(range(len(edges)))
    while left:
        free = {position for position in left if not left & set(edges[position])}
        assert free
        left -= free


def test_long_chains_and_wide_fans_are_fast() -> None:
    """A chain: each task depends on the one before. A fan: the last task depends on all others.

    Recursion over the chain, or a search through all dependencies whenever a task ends, would be very slow.
    """
    settings = Settings(max_queue=50_000)
    world = SchedulerWorld(["n1"], settings=settings)
    machine = world.machine
    chain = world.accept(graph("chain", after(), *(after(position) for position in range(3_000))))
    fan = world.accept(graph("fan", *(after() for _ in range(1_000)), after(*range(1_000))))
    assert machine.state.indexes.count(P) == chain.count + fan.count
    world.cancel(chain.first_task_id)
    assert world.state.jobs[1].cancelled == chain.count
    for task_id in fan.task_ids[:3]:
        world.run(task_id)
    assert len(world.task(fan.task_ids[-1]).after) == 997
