"""Tests for fair share scheduling of slots and GPUs."""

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
) -> None:
    spec = TaskSpec(kind, owner=owner, slots=slots, resources=resources)
    world.accept(submission(world.new_request_id(), spec, ArrayRange(first_index=1, last_index=count)))


def slots_by_owner(world: SchedulerWorld) -> dict[str, int]:
    return Counter(world.task(task_id).spec.owner for task_id in world.executing().values())


def finish_oldest(leader: Leader) -> None:
    world = leader.world
    world.advance(1_000)
    leader.vacate(min(running(world), key=lambda task_id: world.attempt(task_id).token), run_ms=1_000)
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
    for finished in range(1, 20):
        finish_oldest(leader)
        assert slots_by_owner(world) == {"anna": 12 - min(finished, 6), "ben": min(finished, 6)}
    assert "2 owners" in explain_task(world, task_id=30).waits[1]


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

    submit(world, "anna", count=3)
    too_many_gpus = Resources(anna_request.memory_mib, milli_gpus=3_000, limits=anna_request.limits)
    world.submit(owner="anna", resources=too_many_gpus)
    leader.place()
    world.submit(owner="anna", resources=anna_request)
    leader.place()
    urgent = world.submit(owner="anna", resources=anna_request, priority=1)
    leader.place()

    ben_tasks = [task_id for task_id in running(world) if world.task(task_id).spec.owner == "ben"]
    for task_id in ben_tasks:
        leader.vacate(task_id, run_ms=0)
        leader.place()
    assert urgent in running(world)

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
    world = make_cluster(slots=8)
    leader = Leader(world)
    submit(world, "anna", count=4, resources=requested)
    submit(world, "ben", count=4, resources=requested)
    for _ in range(4):
        leader.place()
        assert slots_by_owner(world) == {"anna": 1, "ben": 1}
        leader.vacate(max(running(world)), run_ms=0)


def test_resource_request_does_not_increase_slot_share() -> None:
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
    large = world.submit(owner="anna", slots=4)
    leader.place()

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
    world = make_cluster(slots=1)
    leader = Leader(world)
    submit(world, "ben", count=1)
    assert place_in_batch(leader, submission("new", TaskSpec("sleep", owner="anna"))) == []


def test_waiting_parents_do_not_count_toward_share() -> None:
    world = make_cluster(slots=2)
    submit(world, "anna", count=2)
    world.place()
    world.wait(1, 2)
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
        leader.vacate(min(short, key=lambda task_id: world.attempt(task_id).token))
        leader.place()
        shares.append(slots_by_owner(world)["ben"])

    # The first eight completions only drain anna's prefetch queues (4 slots, depth 2).
    assert mean(shares[8:]) == pytest.approx(2, abs=0.5)
    assert world.state.indexes.prefetching, "short tasks should still be prefetched"
