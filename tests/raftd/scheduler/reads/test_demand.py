"""Tests for estimating how many more workers the pending tasks would fill."""

from typing import Any

import pytest
from msgspec.structs import replace

from raftd.errors import InvalidRequest
from raftd.scheduler.reads.demand import MAX_WORKERS, WorkerOffer, estimate_demand
from raftd.scheduler.state.model import Dependency, NodeRole, TaskSpec
from raftd.spec.arrays import ArrayRange
from raftd.spec.resources import Resources
from tests.raftd.scheduler.world import SchedulerWorld, registration, submission

OFFER = WorkerOffer(slots=4, labels=(("gpus", "0,1"), ("mem", "8G")), time_limit_ms=3_600_000)


def submit(
    world: SchedulerWorld, count: int, max_running: int = 0, kind: str = "noop", **fields: Any
) -> None:
    array = ArrayRange(first_index=1, last_index=count, max_running=max_running)
    world.accept(submission(world.new_request_id(), TaskSpec(kind, **fields), array))


def estimate_workers(world: SchedulerWorld, offer: WorkerOffer = OFFER) -> int:
    return estimate_demand(world.state, offer, world.now_ms).workers


@pytest.fixture
def world() -> SchedulerWorld:
    world = SchedulerWorld()
    world.register("n1", slots=2)
    return world


@pytest.mark.parametrize(
    ("fields", "worker_count"),
    [
        pytest.param({}, 3, id="four tasks per worker"),
        pytest.param({"slots": 3}, 9, id="slots for one task"),
        pytest.param({"resources": Resources(memory_mib=3072)}, 5, id="memory for two tasks"),
        pytest.param({"resources": Resources(milli_gpus=600)}, 5, id="GPUs for two tasks"),
        pytest.param({"resources": Resources(limits=(("db", 5),))}, 2, id="named limit"),
        pytest.param({"max_running": 4}, 1, id="max_running"),
        pytest.param({"run_timeout_ms": 60_000}, 3, id="timeout within time limit"),
    ],
)
def test_demand_accounts_for_each_requirement(world: SchedulerWorld, fields: Any, worker_count: int) -> None:
    submit(world, count=9, **fields)
    assert estimate_workers(world) == worker_count


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"slots": 5}, id="slots"),
        pytest.param({"require": (("zone", "a"),)}, id="label"),
        pytest.param({"resources": Resources(memory_mib=16_384)}, id="memory"),
        pytest.param({"resources": Resources(milli_gpus=3_000)}, id="GPUs"),
        pytest.param({"run_timeout_ms": 3_600_000}, id="time limit"),
        pytest.param({"kind": "sleep"}, id="kind"),
    ],
)
def test_unsuitable_tasks_are_reported_but_add_no_demand(world: SchedulerWorld, fields: Any) -> None:
    submit(world, count=9, **fields)
    demand = estimate_demand(
        world.state,
        WorkerOffer(slots=4, labels=OFFER.labels, kinds=("noop",), time_limit_ms=OFFER.time_limit_ms),
        world.now_ms,
    )
    assert demand.workers == 0

    [row] = demand.classes
    assert row.task_id == 1
    assert row.reasons


def test_small_tasks_share_workers_with_large_ones(world: SchedulerWorld) -> None:
    submit(world, count=2)
    submit(world, count=2, slots=3)
    assert estimate_workers(world) == 2


def test_named_limit_caps_demand_across_task_classes(world: SchedulerWorld) -> None:
    for owner in ("anna", "bob"):
        submit(world, count=5, resources=Resources(limits=(("db", 3),)), owner=owner)
    world.occupy(1)
    assert estimate_workers(world, WorkerOffer(slots=1)) == 2  # the running task uses one of the three units


def test_only_runnable_tasks_add_demand(world: SchedulerWorld) -> None:
    submit(world, count=1, delay_ms=1_000)
    world.submit_after(Dependency(1))
    assert estimate_workers(world) == 0
    world.advance(1_000)  # without a free slot, no entry follows that would move the task into the queue
    assert estimate_workers(world, WorkerOffer(slots=1)) == 1


def test_demand_estimate_is_bounded(world: SchedulerWorld) -> None:
    submit(world, count=100)
    assert estimate_workers(world, WorkerOffer(slots=1)) == MAX_WORKERS


def test_oversized_offer_is_rejected(world: SchedulerWorld) -> None:
    submit(world, count=100)
    with pytest.raises(InvalidRequest):
        estimate_workers(world, WorkerOffer(1 << 31))


def test_worker_past_stop_time_of_backlog_is_expiring(world: SchedulerWorld) -> None:
    for name, remaining_ms in (("w7", 100_000), ("w8", 200_000)):
        worker = replace(registration(name, 1), role=NodeRole.WORKER)
        world.propose(replace(worker, expires_at_ms=world.now_ms + remaining_ms))
    world.advance(70_000)
    submit(world, 1, grace_ms=10_000)
    assert estimate_demand(world.state, OFFER, world.now_ms).expiring_workers == ()

    submit(world, 1, grace_ms=30_000)
    demand = estimate_demand(world.state, OFFER, world.now_ms)
    assert (demand.workers, demand.expiring_workers) == (1, ("w7",))
