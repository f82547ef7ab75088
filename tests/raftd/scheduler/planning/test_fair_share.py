"""Tests for fair share scheduling of slots and GPUs."""

from __future__ import annotations

from collections import Counter

import pytest

from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.state.model import TaskSpec
from raftd.spec.arrays import ArrayRange
from raftd.spec.resources import Resources
from raftd.spec.settings import Settings
from tests.raftd.scheduler.planning.leader import Leader, place_in_batch
from tests.raftd.scheduler.planning.resources import cluster, resources, running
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
    world.accept(submission(world.new_request_id(), spec, ArrayRange(1, count)))


def slots_by_owner(world: SchedulerWorld) -> dict[str, int]:
    return Counter(world.task(task_id).spec.owner for task_id in world.executing().values())


def finish_oldest(leader: Leader) -> None:
    world = leader.world
    world.later(1_000)
    leader.end(min(running(world), key=lambda task_id: world.attempt(task_id).token), 1_000)
    leader.place()


@pytest.mark.parametrize("wanted", [None, resources(mem=1)])
def test_two_owners_get_six_of_twelve_slots_each(wanted: Resources | None) -> None:
    leader = Leader(world := cluster(3))
    submit(world, "anna", 30, resources=wanted)
    leader.place()
    submit(world, "ben", 20, resources=wanted)
    for finished in range(1, 20):
        finish_oldest(leader)
        assert slots_by_owner(world) == {"anna": 12 - min(finished, 6), "ben": min(finished, 6)}
    assert "2 owners" in explain_task(world, 30).waits[1]


def test_slots_count_and_not_tasks_and_priority_counts_only_for_one_owner() -> None:
    world = cluster(slots=12)
    submit(world, "anna", 9, slots=3)
    *_, urgent = [world.submit(owner="ben", priority=priority) for priority in range(9)]
    world.place()
    assert slots_by_owner(world) == {"anna": 6, "ben": 6}
    assert running(world)[2:] == list(range(urgent - 5, urgent + 1))


def test_commands_in_flight_count() -> None:
    world, in_flight = cluster(), InFlight()
    submit(world, "anna", 4)
    in_flight.add(first := world.plan(max_commands=2))
    submit(world, "ben", 4)
    world.apply(*first, *world.plan(in_flight))
    assert slots_by_owner(world) == {"anna": 2, "ben": 2}


def test_a_gpu_goes_to_the_owner_with_the_fewest_gpus() -> None:
    world = cluster(slots=12)
    submit(world, "ben", 5)
    world.place()
    submit(world, "anna", 4, resources=resources(gpus=1))
    submit(world, "ben", 4, resources=resources(gpus=1))
    world.place()
    assert slots_by_owner(world) == {"anna": 1, "ben": 6}


@pytest.mark.parametrize(("slots", "wanted"), [(1, None), (4, resources(gpus=2)), (4, resources(db=1))])
def test_owners_alternate_if_only_one_task_can_run(slots: int, wanted: Resources | None) -> None:
    leader, owners = Leader(world := cluster(slots=slots)), list[str]()
    for owner in "abc":
        submit(world, owner, 3, resources=wanted)
    leader.place()
    for _ in range(6):
        owners += slots_by_owner(world)
        finish_oldest(leader)
    assert "".join(owners) == "abcabc"


@pytest.mark.parametrize(
    ("mine", "others"), [(resources(db=1), resources(db=1)), (resources(mem=8), resources(mem=4))]
)
def test_an_owner_with_many_slots_still_gets_a_limit_or_memory(mine: Resources, others: Resources) -> None:
    leader = Leader(world := cluster(slots=8))
    submit(world, "ben", 9, resources=others)
    leader.place()
    submit(world, "anna", 3)
    world.submit(owner="anna", resources=Resources(mine.memory_mib, 3_000, mine.limits))  # no node can run it
    leader.place()
    world.submit(owner="anna", resources=mine)
    leader.place()
    urgent = world.submit(owner="anna", resources=mine, priority=1)
    leader.place()
    for task_id in [one for one in running(world) if world.task(one).spec.owner == "ben"]:
        leader.end(task_id, 0)
        leader.place()
    assert urgent in running(world)
    leader.end(urgent, 0)
    leader.place()
    assert "ben" in slots_by_owner(world)


@pytest.mark.parametrize("wanted", [resources(gpus=1), resources(mem=4), resources(db=2)])
def test_an_owner_who_has_half_does_not_get_the_rest_although_slots_are_free(wanted: Resources) -> None:
    leader = Leader(world := cluster(slots=8))
    submit(world, "anna", 4, resources=wanted)
    submit(world, "ben", 4, resources=wanted)
    for _ in range(4):
        leader.place()
        assert slots_by_owner(world) == {"anna": 1, "ben": 1}
        leader.end(max(running(world)), 0)


def test_needs_give_no_slot_beyond_the_share() -> None:
    leader = Leader(world := cluster())
    submit(world, "anna", 3)
    leader.place()
    world.submit(owner="anna", resources=resources(mem=1))
    submit(world, "ben", 4)
    leader.place()
    finish_oldest(leader)
    assert slots_by_owner(world) == {"anna": 2, "ben": 2}


def test_the_turns_for_gpus_do_not_let_later_tasks_overtake_for_ever() -> None:
    leader = Leader(world := cluster(slots=2))
    submit(world, "anna", 1)
    submit(world, "ben", 9, resources=resources(gpus=2))
    leader.place()
    older = world.submit(owner="anna", resources=resources(mem=1))
    submit(world, "anna", 9, resources=resources(gpus=2))
    for _ in range(2):
        leader.end(max(running(world)), 0)
        leader.place()
    assert older in running(world)


def test_what_is_kept_for_a_large_task_stays_so_whoever_is_next() -> None:
    leader = Leader(world := cluster(slots=6))
    submit(world, "anna", 3)
    large = world.submit(owner="anna", slots=4)
    leader.place()
    assert place_in_batch(leader, submission("new", TaskSpec("noop", owner="ben"))) == []
    submit(world, "ben", 9)
    leader.place()
    assert slots_by_owner(world) == {"anna": 3}
    finish_oldest(leader)
    assert large in running(world)
    world.later(1_000)
    leader.end(large, 1_000)
    leader.place()
    assert slots_by_owner(world) == {"anna": 2, "ben": 4}


def test_new_tasks_do_not_take_the_slot_of_another_owner() -> None:
    leader = Leader(world := cluster(slots=1))
    submit(world, "ben", 1)
    assert place_in_batch(leader, submission("new", TaskSpec("sleep", owner="anna"))) == []


def test_tasks_that_wait_for_their_children_do_not_count() -> None:
    world = cluster(slots=2)
    submit(world, "anna", 2)
    world.place()
    world.wait(1, 2)
    submit(world, "ben", 3)
    child = world.submit(owner="anna")
    world.place()
    assert child in running(world)


@pytest.mark.parametrize(("kind", "wanted"), [("noop", None), ("sleep", None), ("sleep", resources(mem=1))])
def test_reservations_do_not_keep_a_late_owner_waiting(kind: str, wanted: Resources | None) -> None:
    leader = Leader(world := cluster(2, slots=2, settings=Settings(prefetch_depth=2)))
    leader.train("noop", 1)
    submit(world, "anna", 50, "noop")
    leader.place()
    submit(world, "ben", 20, kind, resources=wanted)
    shares = []
    for _ in range(28):
        short = [one for one in running(world) if world.task(one).spec.kind == "noop"]
        leader.end(min(short, key=lambda task_id: world.attempt(task_id).token))
        leader.place()
        shares.append(slots_by_owner(world)["ben"])
    assert sum(shares[8:]) / 20 == pytest.approx(2, abs=0.5)
    assert world.state.indexes.prefetching, "short tasks keep their speed"
