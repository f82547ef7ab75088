"""Tests for scheduling tasks that request memory, GPUs or named limits, and for holding capacity for them.

``make_cluster`` defaults to one node n1 with 4 slots; every node has 8 GiB and the GPUs "0" and "1". In ``resources``,
``mem`` is in GiB, and other keywords such as ``db=N`` are named limits that N tasks may use concurrently. A request of
None needs only a slot. ``place`` starts the tasks that fit, and ``vacate`` finishes one.

To prevent starvation, a plan *holds* free capacity for the first blocked task per resource type.
"""

from __future__ import annotations

import pytest

from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.state.commands import NodeLost, Occupy
from raftd.scheduler.state.model import TaskSpec, TaskState
from raftd.spec.resources import Resources, new_resources
from raftd.spec.settings import Settings
from tests.raftd.scheduler.planning.costs import apply_unchecked
from tests.raftd.scheduler.planning.leader import SHORT_RUN_MS, Leader, place_in_batch
from tests.raftd.scheduler.planning.resources import LABELS, make_cluster, resources, running
from tests.raftd.scheduler.reads.explanations import explain_task, reasons
from tests.raftd.scheduler.world import (
    SchedulerWorld,
    registration,
    submission,
)
from tests.support.profiling import count_calls


def submit_and_place(world: SchedulerWorld, *requests: Resources | None) -> list[int]:
    """Submit tasks, start those that fit, and return all their ids."""
    task_ids = [world.submit(resources=request) for request in requests]
    world.place()
    return task_ids


def test_gpu_allocation_is_best_fit() -> None:
    world = make_cluster(slots=8)
    half, whole, quarter, second_half = submit_and_place(
        world, *[resources(gpus=gpus) for gpus in (0.5, 1, 0.25, 0.5)]
    )
    assert [world.attempt(task_id).gpus for task_id in (half, whole, quarter)] == [("0",), ("1",), ("0",)]

    world.vacate(whole)
    world.vacate(quarter)
    world.place()
    assert world.attempt(second_half).gpus == ("0",)  # shares with `half`, so GPU 1 stays free


@pytest.mark.parametrize(
    "requested",
    [
        pytest.param(resources(mem=5), id="memory"),
        pytest.param(resources(gpus=2), id="GPUs"),
        pytest.param(resources(db=1), id="named limit"),
    ],
)
def test_resources_are_never_allocated_twice(requested: Resources) -> None:
    world = make_cluster()
    in_flight = InFlight()
    first, second = world.submit(resources=requested), world.submit(resources=requested)
    commands = world.plan()
    in_flight.add(commands)

    assert len(commands) == 1
    assert world.plan(in_flight) == ()

    # The second Occupy is stale: the first task already holds the resources.
    world.apply(*commands, Occupy(second, "n1", incarnation=1, slot=1))
    assert running(world) == [first]
    # Nor can it be prefetched, because resources could not be checked when it starts.
    assert world.expect_rejection(Occupy(second, "n1", incarnation=1, slot=0, prefetch=True)) == "rejected"

    world.vacate(first)
    # The first Occupy is still listed as in flight, but it was applied, so it no longer claims the resources.
    assert len(world.plan(in_flight)) == 1


@pytest.mark.parametrize(
    "requested",
    [
        pytest.param(resources(mem=9), id="memory"),
        pytest.param(resources(gpus=3), id="GPUs"),
        pytest.param(resources(mem=9, db=1), id="memory with named limit"),
    ],
)
def test_oversized_task_does_not_block_others(requested: Resources) -> None:
    world = make_cluster(slots=2)
    huge, *others = submit_and_place(world, requested, resources(mem=8, gpus=2, db=1), None)
    assert running(world) == others
    assert not explain_task(world, huge).nodes[0].fits


def test_lowering_capacity_affects_only_new_tasks() -> None:
    world = make_cluster()
    (first,) = submit_and_place(world, resources(mem=6, gpus=2))
    world.set_labels("n1", ("gpus", "1"), ("mem", "2G"))  # only the GPU named "1" remains
    memory, gpu, limited = submit_and_place(world, resources(mem=1), resources(gpus=1), resources(db=1))
    assert running(world) == [first, limited]

    world.vacate(first)
    world.place()
    assert running(world) == [memory, gpu, limited]
    assert world.attempt(gpu).gpus == ("1",)


@pytest.mark.parametrize(
    "other_owner", [pytest.param("", id="same owner"), pytest.param("ben", id="other owner")]
)
@pytest.mark.parametrize(
    ("slots", "large", "small"),
    [
        pytest.param(4, None, [None], id="all slots"),
        pytest.param(1, resources(mem=8), [resources(mem=2)], id="all memory"),
        pytest.param(1, resources(gpus=2), [resources(gpus=0.5)], id="all GPUs"),
        pytest.param(1, resources(gpus=1), [None], id="GPU behind plain tasks"),
        pytest.param(
            3,
            resources(mem=6, gpus=2),
            [None, resources(mem=3), resources(gpus=1)],
            id="slots, memory and GPUs",
        ),
        pytest.param(1, resources(a=1, b=1), [resources(a=1), resources(b=1)], id="two named limits"),
        pytest.param(
            1, resources(mem=8, db=3), [resources(mem=2), resources(db=3)], id="memory and named limit"
        ),
    ],
)
def test_small_tasks_do_not_starve_large_task(
    slots: int, large: Resources | None, small: list[Resources | None], other_owner: str
) -> None:
    world = make_cluster(nodes=2)
    # Submit about one small task for each of the 8 slots.
    for requested in small * (8 // len(small)):
        world.submit(resources=requested, owner=other_owner)
    world.place()

    task_id = world.submit(slots=slots, resources=large)
    # Each finished small task is replaced, so capacity never frees up unless it is held.
    for _ in range(20):
        oldest = world.task(running(world)[0])
        world.submit(resources=oldest.spec.resources, owner=other_owner)
        world.vacate(oldest.id)
        world.place()
        if task_id in running(world):
            return
    raise AssertionError(explain_task(world, task_id))


def test_one_slot_is_held_back_for_waiting_gpu_tasks() -> None:
    world = make_cluster(slots=8)
    # Two GPU tasks start. Two wait with different requests, but only the first of them gets a hold.
    gpu_requests = [resources(gpus=1)] * 3 + [resources(mem=1, gpus=1)]
    plain_requests = [None] * 9
    first, _, third, *_ = submit_and_place(world, *gpu_requests, *plain_requests)
    assert world.free() == {"n1": 1}
    # A task that is being submitted cannot take the held slot either.
    assert place_in_batch(Leader(world), submission("new", TaskSpec("sleep"))) == []

    world.vacate(first)
    world.place()
    assert third in running(world)
    assert world.free() == {"n1": 1}


def test_task_blocked_by_named_limit_holds_no_capacity() -> None:
    world = make_cluster(slots=2)
    first, _, other = submit_and_place(world, resources(db=1), resources(mem=8, db=1), resources(mem=8))
    assert running(world) == [first, other]


def test_prefetching_does_not_starve_gpu_task() -> None:
    world = make_cluster(nodes=2, slots=2, settings=Settings(prefetch_depth=2))
    leader = Leader(world)
    leader.train("noop", SHORT_RUN_MS)

    # Use up the plan's only GPU hold: a task waits for all three GPUs of n1, two of which stay busy.
    world.occupy(world.submit("sleep", resources=resources(gpus=2)), "n1")
    world.set_labels("n1", ("gpus", "0,1,2"))
    world.submit("sleep", resources=resources(gpus=3))

    # Short tasks fill the slots of n2.
    for _ in range(3):
        world.submit()
    leader.place()

    # Without a hold, this task gets a slot on n2 only if the planner stops prefetching there.
    task_id = world.submit("sleep", resources=resources(gpus=2))
    for _ in range(6):
        world.submit()
        leader.place()
        if task_id in running(world):
            return
        leader.vacate(world.on_slot("n2")[0])  # the task running on slot 0
    raise AssertionError(explain_task(world, task_id))


@pytest.mark.parametrize(
    ("parent", "large", "child"),
    [
        pytest.param(resources(mem=4), resources(mem=6), resources(mem=4), id="memory"),
        pytest.param(resources(gpus=1), resources(gpus=2), resources(gpus=1), id="GPUs"),
        pytest.param(resources(a=1), resources(a=1, b=1), resources(b=1), id="named limits"),
        pytest.param(resources(mem=4), resources(mem=6, b=1), resources(b=1), id="memory and named limit"),
    ],
)
def test_no_capacity_is_held_for_task_blocked_by_waiting_parent(
    parent: Resources, large: Resources, child: Resources
) -> None:
    """A hold would deadlock: the large task waits for the parent, the parent for its child, the child for the hold."""
    world = make_cluster()
    parent_id, large_id, child_id = submit_and_place(world, parent, large, child)
    assert running(world) == [parent_id]
    assert f"reserved for t{large_id}" in explain_task(world, child_id).summary

    world.wait(parent_id)
    world.place()
    assert running(world) == [parent_id, child_id]
    assert f"t{parent_id} waits for other tasks" in explain_task(world, large_id).summary


def test_explanation_names_missing_resources_and_their_users() -> None:
    world = make_cluster()
    world.register("n2")  # without memory or GPUs
    memory_user, gpu_user, task_id = submit_and_place(
        world, resources(mem=6), resources(gpus=0.5, db=1), resources(mem=4, gpus=2, db=1)
    )
    assert reasons(explain_task(world, task_id)) == {
        "n1": (
            f"memory is used by t{memory_user}: 2G free, 4G requested",
            f"GPUs are used by t{gpu_user}: 1.5 free, 2 requested",
            f"the limit db=1 is used by t{gpu_user}",
        ),
        "n2": ("offers no memory", "has no GPUs"),
    }


def test_task_on_unreachable_node_holds_limit_until_lease_expires() -> None:
    world = make_cluster(nodes=2)
    first, second = submit_and_place(world, resources(db=1), resources(db=1))
    # The node becomes unreachable, but the attempt's own lease is still valid.
    world.propose(NodeLost("n1", incarnation=1, kept=(world.attempt(first).token,)))
    assert world.plan() == ()

    # That lease expires too, and the task restarts on n2.
    world.lose_node("n1")
    world.place()
    assert running(world) == [first]
    assert world.task(second).state is TaskState.PENDING


def test_plan_does_not_scan_all_nodes_per_task_class() -> None:
    # Each task is a class of its own, with a different owner and size. None fits in a node's 8 GiB.
    oversized = [
        TaskSpec("noop", resources=Resources(memory_mib=memory_mib), owner=f"owner-{memory_mib}")
        for memory_mib in range(9_000, 39_000, 100)
    ]

    def planning_cost(*, nodes: int) -> int:
        world = SchedulerWorld()
        apply_unchecked(world, *[registration(f"n{n + 10}", labels=LABELS) for n in range(nodes)])
        apply_unchecked(world, *[submission(spec.owner, spec) for spec in oversized])
        return count_calls(world.plan)

    one_node_cost = planning_cost(nodes=1)
    assert planning_cost(nodes=50) < 1.5 * one_node_cost


@pytest.mark.parametrize(
    ("slots", "gpus", "slot", "expected_gpu"),
    [
        pytest.param(1, 1, 1, "1", id="second slot"),
        pytest.param(2, 1, 2, "1", id="second pair of slots"),
        pytest.param(1, 0.5, 1, "0", id="half GPU shared with first slot"),
    ],
)
def test_slot_prefers_same_gpu_when_all_are_free(
    slots: int, gpus: float, slot: int, expected_gpu: str
) -> None:
    """A task gets the GPU that it would get if equal tasks filled the earlier slots.

    A slot thus tends to keep its GPU, and can reuse its warm interpreter.
    """
    world = make_cluster()
    task_id = world.submit(resources=resources(gpus=gpus), slots=slots)
    world.occupy(task_id, "n1", *range(slot, slot + slots))
    assert world.attempt(task_id).gpus == (expected_gpu,)


def test_memory_request_is_stored_exactly_and_reserved_rounded() -> None:
    """The three requests would fit in 8192 MiB, but each is rounded up to 2816 MiB, so only two do."""
    world = make_cluster()
    task_ids = [
        world.submit(resources=new_resources(mem, gpus=0, limits={})) for mem in ("2600M", "2700M", "2750M")
    ]
    assert world.task(task_ids[0]).spec.resources == Resources(memory_mib=2600)
    assert len(world.state.indexes.queue) == 1  # equal reservations share one task class

    world.place()
    assert running(world) == task_ids[:2]
    assert world.expect_rejection(Occupy(task_ids[2], "n1", incarnation=1, slot=2)) == "rejected"
    [verdict] = explain_task(world, task_ids[2]).nodes
    assert "2750M requested" in verdict.reasons[0]
