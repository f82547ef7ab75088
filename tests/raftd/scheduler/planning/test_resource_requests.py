"""Tests for scheduling tasks that request memory, GPUs or named limits, and for reserving capacity for them."""

from __future__ import annotations

import pytest

from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.rules import limits
from raftd.scheduler.state.commands import GraphTask, NodeLost, Occupy
from raftd.scheduler.state.model import TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.resources import Resources, new_resources
from raftd.spec.settings import Settings
from tests.raftd.scheduler.planning.costs import apply_unchecked, count_calls
from tests.raftd.scheduler.planning.leader import Leader, place_in_batch
from tests.raftd.scheduler.planning.resources import LABELS, cluster, resources, running
from tests.raftd.scheduler.reads.explanations import explain_task, reasons
from tests.raftd.scheduler.world import (
    SchedulerWorld,
    graph,
    registration,
    submission,
)


def submit_and_place(world: SchedulerWorld, *all_needs: Resources | None) -> list[int]:
    """Submit tasks, start those that fit, and return all their ids."""
    task_ids = [world.submit(resources=one) for one in all_needs]
    world.place()
    return task_ids


def test_each_task_gets_the_fullest_gpus_that_have_room() -> None:
    world = cluster(slots=8)
    half, whole, quarter, too_much = submit_and_place(
        world, *[resources(gpus=gpus) for gpus in (0.5, 1, 0.25, 0.5)]
    )
    assert [world.attempt(one).gpus for one in (half, whole, quarter)] == [("0",), ("1",), ("0",)]
    world.end(whole)
    world.end(quarter)
    world.place()
    assert world.attempt(too_much).gpus == ("0",)


@pytest.mark.parametrize("wanted", [resources(mem=5), resources(gpus=2), resources(db=1)])
def test_neither_the_planner_nor_a_stale_command_books_anything_twice(wanted: Resources) -> None:
    world, in_flight = cluster(), InFlight()
    first, second = world.submit(resources=wanted), world.submit(resources=wanted)
    commands = world.plan()
    in_flight.add(commands)
    assert len(commands) == 1
    assert world.plan(in_flight) == ()
    world.apply(*commands, Occupy(second, "n1", 1, 1))
    assert running(world) == [first]
    assert world.expect_rejection(Occupy(second, "n1", 1, 0, prefetch=True)) == "rejected"
    world.end(first)
    assert len(world.plan(in_flight)) == 1, "an applied command does not count again"


@pytest.mark.parametrize("wanted", [resources(mem=9), resources(gpus=3), resources(mem=9, db=1)])
def test_a_task_that_is_larger_than_all_nodes_blocks_no_other(wanted: Resources) -> None:
    world = cluster(slots=2)
    huge, *others = submit_and_place(world, wanted, resources(8, 2, db=1), None)
    assert running(world) == others
    assert not explain_task(world, huge).nodes[0].fits


def test_tasks_go_on_if_labels_are_lowered_and_new_ones_wait() -> None:
    world = cluster()
    (first,) = submit_and_place(world, resources(6, 2))
    world.set_labels("n1", ("gpus", "1"), ("mem", "2G"))
    memory, gpu, limited = submit_and_place(world, resources(mem=1), resources(gpus=1), resources(db=1))
    assert running(world) == [first, limited]
    world.end(first)
    world.place()
    assert running(world) == [memory, gpu, limited]
    assert world.attempt(gpu).gpus == ("1",)


@pytest.mark.parametrize("other_owner", ["", "ben"])
@pytest.mark.parametrize(
    ("slots", "large", "small"),
    [
        (4, None, [None]),
        (1, resources(mem=8), [resources(mem=2)]),
        (1, resources(gpus=2), [resources(gpus=0.5)]),
        (1, resources(gpus=1), [None]),
        (3, resources(6, 2), [None, resources(mem=3), resources(gpus=1)]),
        (1, resources(a=1, b=1), [resources(a=1), resources(b=1)]),
        (1, resources(8, db=3), [resources(mem=2), resources(db=3)]),
    ],
)
def test_a_large_task_starts_although_small_ones_keep_coming(
    slots: int, large: Resources | None, small: list[Resources | None], other_owner: str
) -> None:
    world = cluster(2)
    for wanted in small * (8 // len(small)):
        world.submit(resources=wanted, owner=other_owner)
    world.place()
    task_id = world.submit(slots=slots, resources=large)
    for _ in range(20):
        oldest = world.task(running(world)[0])
        world.submit(resources=oldest.spec.resources, owner=other_owner)
        world.end(oldest.id)
        world.place()
        if task_id in running(world):
            return
    raise AssertionError(explain_task(world, task_id))


def test_while_gpu_tasks_wait_other_tasks_use_all_slots_but_one() -> None:
    world = cluster(slots=8)
    first, _, third, *_ = submit_and_place(world, *[resources(gpus=1)] * 3, resources(1, 1), *[None] * 9)
    assert world.free() == {"n1": 1}
    assert place_in_batch(Leader(world), submission("new", TaskSpec("sleep"))) == []
    world.end(first)
    world.place()
    assert third in running(world)
    assert world.free() == {"n1": 1}


def test_a_task_at_its_limit_keeps_nothing_free() -> None:
    world = cluster(slots=2)
    first, _, other = submit_and_place(world, resources(db=1), resources(8, db=1), resources(mem=8))
    assert running(world) == [first, other]


def test_reservations_do_not_keep_a_task_from_the_node_that_has_its_gpu() -> None:
    world = cluster(2, slots=2, settings=Settings(prefetch_depth=2))
    leader = Leader(world)
    leader.train("noop", 1)
    world.occupy(world.submit("sleep", resources=resources(gpus=2)))
    world.set_labels("n1", ("gpus", "0,1,2"))
    world.submit("sleep", resources=resources(gpus=3))  # the plan keeps GPUs for this one only
    for _ in range(3):
        world.submit()
    leader.place()
    task_id = world.submit("sleep", resources=resources(gpus=2))
    for _ in range(6):
        world.submit()
        leader.place()
        if task_id in running(world):
            return
        leader.end(world.on_slot("n2")[0])
    raise AssertionError(explain_task(world, task_id))


@pytest.mark.parametrize(
    ("parent", "large", "child"),
    [
        (resources(mem=4), resources(mem=6), resources(mem=4)),
        (resources(gpus=1), resources(gpus=2), resources(gpus=1)),
        (resources(a=1), resources(a=1, b=1), resources(b=1)),
        (resources(mem=4), resources(6, b=1), resources(b=1)),
    ],
)
def test_nothing_is_kept_for_a_task_that_needs_what_a_waiting_task_has(
    parent: Resources, large: Resources, child: Resources
) -> None:
    world = cluster()
    parent_id, large_id, child_id = submit_and_place(world, parent, large, child)
    assert running(world) == [parent_id]
    assert f"reserved for t{large_id}" in explain_task(world, child_id).summary
    world.wait(parent_id)
    world.place()
    assert running(world) == [parent_id, child_id]
    assert f"t{parent_id} waits for other tasks" in explain_task(world, large_id).summary


def test_an_explanation_names_what_is_missing_and_who_has_it() -> None:
    world = cluster()
    world.register("n2")
    *_, task_id = submit_and_place(world, resources(mem=6), resources(gpus=0.5, db=1), resources(4, 2, db=1))
    assert reasons(explain_task(world, task_id)) == {
        "n1": (
            "memory is used by t1: 2G free, 4G requested",
            "GPUs are used by t2: 1.5 free, 2 requested",
            "the limit db=1 is used by t2",
        ),
        "n2": ("offers no memory", "has no GPUs"),
    }


def test_a_task_on_an_unreachable_node_counts_for_its_limit_until_its_lease_ends() -> None:
    world = cluster(2)
    first, second = submit_and_place(world, resources(db=1), resources(db=1))
    world.do(NodeLost("n1", 1, (world.attempt(first).token,)))
    assert world.plan() == ()
    world.lose("n1")
    world.place()
    assert (running(world), world.task(second).state) == ([first], TaskState.PENDING)


def test_a_limit_has_one_number_as_long_as_tasks_use_it() -> None:
    world = cluster(settings=Settings(array_window=2))
    one, two = TaskSpec("noop", resources=resources(db=1)), TaskSpec("noop", resources=resources(db=2))
    assert world.expect_rejection(graph("g", GraphTask(one), GraphTask(two))) == "invalid_request"
    for name, array in (("small", ArrayRange(0, 1)), ("large", ArrayRange(0, 4))):
        world.cancel_job(world.accept(submission(name, one, array)).job_id or 0)
    world.accept(submission("other", two, ArrayRange(0, 2)))
    while world.queue():
        for command in (
            submission("r", one),
            graph("r", GraphTask(one)),
        ):
            assert world.expect_rejection(command) == "invalid_request"
        assert [world.retry_job(job_id).skipped_count for job_id in (1, 2)] == [2, 5]
        world.run(world.queue()[0])
    assert world.retry_job(2).requeued_count == 5


def test_a_limit_lasts_until_the_last_task_of_an_array_has_ended() -> None:
    world = cluster()
    world.accept(submission("array", TaskSpec("noop", resources=resources(db=1)), ArrayRange(0, 4)))
    other = submission("other", TaskSpec("noop", resources=resources(db=2)))
    while world.queue():
        assert world.expect_rejection(other) == "invalid_request"
        world.run(world.queue()[0])
    world.accept(other)


def limited(owner: str, *names: str) -> TaskSpec:
    return TaskSpec("noop", owner=owner, resources=resources(0, 0, **dict.fromkeys(names, 1)))


def test_an_owner_has_a_quarter_of_the_names_of_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_LIMIT_NAMES", 8)
    world = cluster()
    assert world.expect_rejection(graph("g", *[GraphTask(limited("sam", name)) for name in "abc"]))
    world.cancel(world.accept(submission("old", limited("sam", "c"))).first_task_id)
    world.accept(submission("own", limited("sam", "a", "b"), ArrayRange(0, 2)))
    world.accept(submission("anna", limited("anna", "c", "d")))
    for command in (
        submission("r", limited("sam", "e")),
        submission("r", limited("sam", "d")),  # or sam could keep the names of others in use
    ):
        assert world.expect_rejection(command) == "invalid_request"
    assert world.retry(1).skipped_count == 1
    world.cancel(world.accept(submission("known", limited("sam", "a"))).first_task_id)
    world.cancel_job(1)
    assert world.retry(1).requeued_count == 1


def test_a_refusal_because_of_a_limit_names_a_task_and_its_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_LIMIT_NAMES", 4)
    world = cluster()
    for owner in ("sam", "bob", "eve", "ada"):
        world.accept(submission(owner, limited(owner, owner)))
    too_many = world.do(submission("r", limited("anna", "new")))
    other_number = world.do(submission("r", TaskSpec("noop", owner="anna", resources=resources(sam=2))))
    assert isinstance(too_many, Rejection)
    assert isinstance(other_number, Rejection)
    assert ("t4 of ada" in too_many.message, "t1 of sam" in other_number.message) == (True, True)
    world.accept(submission("r", limited("anna", "sam")))


def test_a_plan_does_not_look_at_all_nodes_for_each_size_and_owner() -> None:
    costs = []
    for nodes in (1, 50):
        world = SchedulerWorld()
        apply_unchecked(world, *[registration(f"n{n + 10}", labels=LABELS) for n in range(nodes)])
        specs = [TaskSpec("noop", resources=Resources(9_000 + 99 * n), owner=str(n)) for n in range(300)]
        apply_unchecked(world, *[submission(spec.owner, spec) for spec in specs])
        costs.append(count_calls(world.plan))
    assert costs[1] < 1.5 * costs[0]


@pytest.mark.parametrize(
    ("slots", "gpus", "slot", "wanted"), [(1, 1, 1, "1"), (2, 1, 2, "1"), (1, 0.5, 1, "0")]
)
def test_a_slot_gets_the_same_gpu_also_if_all_are_free(
    slots: int, gpus: float, slot: int, wanted: str
) -> None:
    world = cluster()
    task_id = world.submit(resources=resources(gpus=gpus), slots=slots)
    world.occupy(task_id, "n1", *range(slot, slot + slots))
    assert world.attempt(task_id).gpus == (wanted,)


def test_memory_request_is_stored_exactly_and_reserved_rounded() -> None:
    world = cluster()
    task_ids = [world.submit(resources=new_resources(mem, 0, {})) for mem in ("2600M", "2700M", "2750M")]
    assert world.task(task_ids[0]).spec.resources == Resources(2600)
    assert len(world.state.indexes.queue) == 1
    world.place()
    assert running(world) == task_ids[:2]
    assert world.expect_rejection(Occupy(task_ids[2], "n1", 1, 2)) == "rejected"
    [verdict] = explain_task(world, task_ids[2]).nodes
    assert "2750M requested" in verdict.reasons[0]
