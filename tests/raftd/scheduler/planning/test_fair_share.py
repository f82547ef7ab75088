"""Tests for fair share scheduling of slots and GPUs.

A free slot goes to the owner with the fewest slots, and a free GPU to the owner with the fewest GPUs. A blocked task
that this would starve is *pinned*: it goes first in later plans.

``make_cluster`` defaults to one node with 4 slots; every node has 8 GiB and 2 GPUs. In ``resources``, ``mem`` is in
GiB, and ``db=N`` is a named limit that N tasks may use concurrently. ``place`` starts the tasks that fit, ``vacate``
finishes one, and ``running`` returns task ids in submission order.
"""

from __future__ import annotations

from collections import Counter
from statistics import mean

import pytest

from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.state.model import TaskSpec
from raftd.spec.arrays import ArrayRange
from raftd.spec.resources import Resources
from raftd.spec.settings import Settings
from tests.raftd.scheduler.planning.leader import SHORT_RUN_MS, Leader, place_in_batch
from tests.raftd.scheduler.planning.resources import make_cluster, resources, running
from tests.raftd.scheduler.reads.explanations import explain_task
from tests.raftd.scheduler.world import SchedulerWorld, submission


def submit(
    world: SchedulerWorld,
    owner: str,
    count: int,
    kind: str = "sleep",
    slots: int = 1,
    resources: Resources | None = None,
) -> range:
    """Submit ``count`` identical tasks, and return their ids."""
    spec = TaskSpec(kind, owner=owner, slots=slots, resources=resources)
    array = ArrayRange(first_index=1, last_index=count)
    return world.accept(submission(world.new_request_id(), spec, array)).task_ids


def slots_by_owner(world: SchedulerWorld) -> dict[str, int]:
    return Counter(world.task(task_id).spec.owner for task_id in world.executing().values())


def first_assigned(world: SchedulerWorld, task_ids: list[int]) -> int:
    """Return the task that was assigned a slot first. Fencing tokens increase with every assignment."""
    return min(task_ids, key=lambda task_id: world.attempt(task_id).token)


def finish_oldest(leader: Leader) -> None:
    """Finish the longest-running task and refill its slot. Its run time is too long to enable prefetching."""
    world = leader.world
    world.advance(1_000)
    leader.vacate(first_assigned(world, running(world)), run_ms=1_000)
    leader.place()


@pytest.mark.parametrize(
    "requested", [pytest.param(None, id="slots only"), pytest.param(resources(mem=1), id="memory")]
)
def test_two_owners_converge_to_equal_shares(requested: Resources | None) -> None:
    world = make_cluster(nodes=3)
    leader = Leader(world)
    submit(world, "anna", count=30, resources=requested)
    leader.place()
    submit(world, "ben", count=20, resources=requested)

    # Each freed slot goes to ben until he has half of the 12.
    for ben_slots in range(1, 7):
        finish_oldest(leader)
        assert slots_by_owner(world) == {"anna": 12 - ben_slots, "ben": ben_slots}

    # The shares stay equal while every slot turns over.
    for _ in range(13):
        finish_oldest(leader)
        assert slots_by_owner(world) == {"anna": 6, "ben": 6}


@pytest.mark.parametrize(
    "requested", [pytest.param(None, id="slots only"), pytest.param(resources(mem=1), id="memory")]
)
def test_explanation_mentions_competing_owners(requested: Resources | None) -> None:
    world = make_cluster()
    *_, queued = submit(world, "anna", count=9, resources=requested)
    submit(world, "ben", count=9, resources=requested)
    world.place()

    _, fair_share_wait, *_ = explain_task(world, queued).waits
    assert "2 owners" in fair_share_wait


def test_share_counts_slots_and_priority_applies_per_owner() -> None:
    world = make_cluster(slots=12)
    submit(world, "anna", count=9, slots=3)
    ben_tasks = [world.submit(owner="ben", priority=priority) for priority in range(9)]
    world.place()
    assert slots_by_owner(world) == {"anna": 6, "ben": 6}
    # Two of anna's tasks run, and the six of ben's with the highest priority.
    assert running(world)[2:] == ben_tasks[-6:]


def test_share_includes_in_flight_commands() -> None:
    world = make_cluster()
    in_flight = InFlight()
    submit(world, "anna", count=4)
    first = world.plan(max_commands=2)
    in_flight.add(first)
    submit(world, "ben", count=4)
    world.apply(*first, *world.plan(in_flight))

    assert slots_by_owner(world) == {"anna": 2, "ben": 2}


def test_gpu_goes_to_owner_with_fewest_gpus() -> None:
    world = make_cluster(slots=12)
    submit(world, "ben", count=5)
    world.place()
    submit(world, "anna", count=4, resources=resources(gpus=1))
    submit(world, "ben", count=4, resources=resources(gpus=1))
    world.place()

    # Each owner gets one of the two GPUs, although ben already has five slots.
    assert slots_by_owner(world) == {"anna": 1, "ben": 6}


@pytest.mark.parametrize(
    ("slots", "requested"),
    [
        pytest.param(1, None, id="one slot"),
        pytest.param(4, resources(gpus=2), id="all GPUs"),
        pytest.param(4, resources(db=1), id="named limit"),
    ],
)
def test_owners_alternate_if_only_one_task_can_run(slots: int, requested: Resources | None) -> None:
    world = make_cluster(slots=slots)
    leader = Leader(world)
    for owner in "abc":
        submit(world, owner, count=3, resources=requested)
    leader.place()

    owners: list[str] = []
    for _ in range(6):
        owners += slots_by_owner(world)
        finish_oldest(leader)
    assert "".join(owners) == "abcabc"


@pytest.mark.parametrize(
    ("anna_request", "ben_request"),
    [
        pytest.param(resources(db=1), resources(db=1), id="named limit"),
        pytest.param(resources(mem=8), resources(mem=4), id="memory"),
    ],
)
def test_owner_with_many_slots_still_gets_contended_resource(
    anna_request: Resources, ben_request: Resources
) -> None:
    world = make_cluster(slots=8)
    leader = Leader(world)
    submit(world, "ben", count=9, resources=ben_request)
    leader.place()

    # Ben has exhausted the resource. Anna gets more slots than he has, so he would win it again every time.
    submit(world, "anna", count=3)
    # An owner gets one pin per resource. It must not be wasted on a task that can never run.
    too_many_gpus = Resources(anna_request.memory_mib, milli_gpus=3_000, limits=anna_request.limits)
    world.submit(owner="anna", resources=too_many_gpus)
    leader.place()

    # This task is pinned. The urgent one inherits the pin, because it overtakes it with the same request.
    world.submit(owner="anna", resources=anna_request)
    leader.place()
    urgent = world.submit(owner="anna", resources=anna_request, priority=1)
    leader.place()

    ben_tasks = [task_id for task_id in running(world) if world.task(task_id).spec.owner == "ben"]
    for task_id in ben_tasks:
        leader.vacate(task_id, run_ms=0)
        leader.place()
    assert urgent in running(world)

    # Anna has had her turn, so the resource returns to ben.
    leader.vacate(urgent, run_ms=0)
    leader.place()
    assert "ben" in slots_by_owner(world)


@pytest.mark.parametrize(
    "requested",
    [
        pytest.param(resources(gpus=1), id="GPUs"),
        pytest.param(resources(mem=4), id="memory"),
        pytest.param(resources(db=2), id="named limit"),
    ],
)
def test_contended_resource_is_split_evenly_despite_free_slots(requested: Resources) -> None:
    """Each request is for half of the resource, so two tasks run at a time."""
    world = make_cluster(slots=8)
    leader = Leader(world)
    submit(world, "anna", count=4, resources=requested)
    submit(world, "ben", count=4, resources=requested)
    for _ in range(4):
        leader.place()
        assert slots_by_owner(world) == {"anna": 1, "ben": 1}
        leader.vacate(max(running(world)), run_ms=0)


def test_resource_request_does_not_increase_slot_share() -> None:
    """Anna's memory task waits only for a slot, so it is not pinned, and ben gets the next two slots."""
    world = make_cluster()
    leader = Leader(world)
    submit(world, "anna", count=3)
    leader.place()
    world.submit(owner="anna", resources=resources(mem=1))
    submit(world, "ben", count=4)
    leader.place()
    finish_oldest(leader)

    assert slots_by_owner(world) == {"anna": 2, "ben": 2}


def test_gpu_fair_share_does_not_starve_older_task() -> None:
    """The owners' GPU tasks could alternate on the second slot forever, overtaking anna's older task."""
    world = make_cluster(slots=2)
    leader = Leader(world)
    submit(world, "anna", count=1)
    submit(world, "ben", count=9, resources=resources(gpus=2))
    leader.place()
    older = world.submit(owner="anna", resources=resources(mem=1))
    submit(world, "anna", count=9, resources=resources(gpus=2))

    for _ in range(2):
        leader.vacate(max(running(world)), run_ms=0)
        leader.place()
    assert older in running(world)


def test_slots_held_for_large_task_are_unavailable_to_other_owners() -> None:
    world = make_cluster(slots=6)
    leader = Leader(world)
    submit(world, "anna", count=3)
    large = world.submit(owner="anna", slots=4)  # the three free slots are held for it
    leader.place()

    # Ben gets none of them, either at submission or from a later plan.
    assert place_in_batch(leader, submission("new", TaskSpec("noop", owner="ben"))) == []
    submit(world, "ben", count=9)
    leader.place()
    assert slots_by_owner(world) == {"anna": 3}

    finish_oldest(leader)
    assert large in running(world)

    world.advance(1_000)
    leader.vacate(large, run_ms=1_000)
    leader.place()
    assert slots_by_owner(world) == {"anna": 2, "ben": 4}


def test_new_task_does_not_overtake_another_owner() -> None:
    """``place_in_batch`` is the fast path that places a task in the log entry that submits it."""
    world = make_cluster(slots=1)
    leader = Leader(world)
    submit(world, "ben", count=1)
    assert place_in_batch(leader, submission("new", TaskSpec("sleep", owner="anna"))) == []


def test_waiting_parents_do_not_count_toward_share() -> None:
    world = make_cluster(slots=2)
    parents = submit(world, "anna", count=2)
    world.place()
    world.wait(*parents)  # they block on their children, and lend out their slots
    submit(world, "ben", count=3)
    child = world.submit(owner="anna")
    world.place()

    assert child in running(world)


@pytest.mark.parametrize(
    ("kind", "requested"),
    [
        pytest.param("noop", None, id="short tasks"),
        pytest.param("sleep", None, id="long tasks"),
        pytest.param("sleep", resources(mem=1), id="long tasks with memory"),
    ],
)
def test_prefetching_does_not_starve_late_owner(kind: str, requested: Resources | None) -> None:
    world = make_cluster(nodes=2, slots=2, settings=Settings(prefetch_depth=2))
    leader = Leader(world)
    leader.train("noop", SHORT_RUN_MS)
    submit(world, "anna", count=50, kind="noop")
    leader.place()
    submit(world, "ben", count=20, kind=kind, resources=requested)

    shares = []
    for _ in range(28):
        short = [task_id for task_id in running(world) if world.task(task_id).spec.kind == "noop"]
        leader.vacate(first_assigned(world, short))
        leader.place()
        shares.append(slots_by_owner(world)["ben"])

    # The first eight completions only drain anna's prefetch queues (4 slots, depth 2).
    assert mean(shares[8:]) == pytest.approx(2, abs=0.5)
    assert world.state.indexes.prefetching, "short tasks should still be prefetched"
