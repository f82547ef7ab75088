"""The autoscaling policy of ``raftctl pool``.

An allocation is a batch job that starts one worker; a ticket label links the worker to it. The demand is the number of
idle workers that the pending tasks would fill.

`Pool.plan` also updates `Pool.failed`: a submitted allocation has failed if it is missing from the engine's listing
(``allocations``) before its worker has run a task.
"""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from raftctl.client.models import NodeRow
from raftctl.commands.pool.core import MAX_PENDING, Plan, Pool

# Allocation states in the engine's listing.
PENDING = True
RUNNING = False

SLOTS = 4
MAX_WORKERS = 10


def make_worker(ticket: str = "", *, free: int = 0, pool: str = "cpu") -> NodeRow:
    """Return a worker with `free` unused slots. By default, it is fully busy."""
    labels = {"pool": pool, "ticket": ticket}
    return NodeRow(
        name="w",
        store_id="1",
        role="worker",
        raft_role="",
        health="up",
        eligibility="ready",
        address="",
        pid=None,
        incarnation=1,
        slots=SLOTS,
        slots_free=free,
        kinds=("shell",),
        since_contact_ms=0,
        reachable=True,
        labels=labels,
    )


def observe(pool: Pool, nodes: Sequence[NodeRow], now_s: float) -> None:
    """Show the pool nodes on which no task waits for others."""
    pool.observe_nodes(nodes, {node.name for node in nodes if node.slots_free < node.slots}, now_s)


def make_pool(*nodes: NodeRow) -> Pool:
    pool = Pool("cpu", MAX_WORKERS, poll_interval_s=10)
    observe(pool, nodes, now_s=0)
    return pool


@pytest.mark.parametrize(
    ("allocations", "nodes", "demand", "plan"),
    [
        pytest.param({}, [], 2, Plan(submit=2), id="empty pool"),
        pytest.param({"1": PENDING, "2": RUNNING}, [], 2, Plan(), id="workers have not joined yet"),
        pytest.param({"1": RUNNING}, [make_worker()], 2, Plan(submit=2), id="busy worker"),
        pytest.param(
            {"1": RUNNING}, [make_worker(pool="other")], 2, Plan(submit=1), id="worker of another pool"
        ),
        pytest.param(
            {"1": RUNNING}, [make_worker(free=SLOTS)], 1, Plan(), id="task does not fit idle worker"
        ),
        pytest.param(
            {"1": RUNNING},
            [replace(make_worker(free=SLOTS), restart_required=True)],
            1,
            Plan(submit=1),
            id="idle worker needs restart",
        ),
        pytest.param({"1": PENDING}, [], 30, Plan(submit=MAX_PENDING - 1), id="pending limit"),
        pytest.param(
            {str(number): RUNNING for number in range(MAX_WORKERS - 1)},
            [],
            30,
            Plan(submit=1),
            id="pool size limit",
        ),
        pytest.param({}, [make_worker()] * MAX_WORKERS, 30, Plan(), id="listing omits running workers"),
        pytest.param(
            {"1": PENDING, "2": RUNNING}, [], 0, Plan(cancel=("1",)), id="no demand before worker joins"
        ),
        pytest.param(
            {"1": PENDING, "2": RUNNING},
            [make_worker()],
            0,
            Plan(cancel=("1",)),
            id="no demand after worker joins",
        ),
        # The worker must belong to the "pending" allocation, so cancelling that would kill its tasks.
        pytest.param({"1": PENDING}, [make_worker()], 0, Plan(), id="stale listing"),
    ],
)
def test_plan_requests_only_missing_capacity(
    allocations: dict[str, bool], nodes: list[NodeRow], demand: int, plan: Plan
) -> None:
    assert make_pool(*nodes).plan(allocations, demand) == plan


def test_worker_whose_tasks_wait_for_others_is_neither_spare_nor_failed() -> None:
    """Its slots are free, but it never exits. If it cannot run their children, only a new worker can."""
    pool = make_pool()
    pool.record_submitted("1", ticket="ticket")
    worker = make_worker("ticket", free=SLOTS)
    pool.observe_nodes([worker], busy={worker.name}, now_s=10)
    assert pool.plan(allocations={"1": RUNNING}, demand=1) == Plan(submit=1)
    pool.plan(allocations={}, demand=1)
    assert not pool.failed


def test_idle_worker_near_its_time_limit_is_replaced() -> None:
    pool = make_pool(make_worker(free=SLOTS))
    assert pool.plan({"1": RUNNING}, demand=1, expiring=["w"]) == Plan(submit=1)
    assert pool.plan({"1": RUNNING, "2": PENDING}, demand=1, expiring=["w"]) == Plan()


def test_worker_needing_restart_is_not_a_failed_allocation() -> None:
    pool = make_pool()
    pool.record_submitted("1", ticket="ticket")
    observe(pool, [replace(make_worker("ticket", free=SLOTS), restart_required=True)], now_s=10)
    pool.plan(allocations={}, demand=1)
    assert not pool.failed


def test_pool_aborts_after_three_consecutive_failed_allocations() -> None:
    pool = make_pool()
    for allocation in ("1", "2", "3", "4", "5"):
        pool.record_submitted(allocation, f"ticket-{allocation}")
        if allocation == "3":  # its worker ran tasks before it exited, which resets the failure count
            observe(pool, [replace(make_worker("ticket-3"), health="lost")], now_s=10)
        assert pool.plan(allocations={}, demand=1) == Plan(submit=1)

    # After the third failure in a row, the pool cancels what is pending despite the demand.
    pool.record_submitted("6", ticket="ticket-6")
    assert pool.plan(allocations={"7": PENDING}, demand=5) == Plan(cancel=("7",))
    assert pool.should_abort
    assert list(pool.failed) == ["4", "5", "6"]


@pytest.mark.parametrize(
    ("free", "waiting_later", "should_abort"),
    [
        pytest.param(SLOTS, {"t1", "t2"}, True, id="idle while the task waits"),
        pytest.param(SLOTS - 1, {"t1"}, False, id="worker is in use"),
        pytest.param(SLOTS, {"t2"}, False, id="another task waits"),
    ],
)
def test_pool_aborts_if_workers_idle_while_task_is_pending(
    free: int, waiting_later: set[str], should_abort: bool
) -> None:
    pool = make_pool()
    for allocation in ("1", "2", "3"):
        # Request a worker for t1.
        assert pool.plan(allocations={}, demand=1, task_ids={"t1"}) == Plan(submit=1)
        pool.record_submitted(allocation, ticket=allocation)

        # It joins, and later exits.
        observe(pool, [make_worker(ticket=allocation, free=free)], now_s=0)
        pool.plan(allocations={allocation: RUNNING}, demand=1, task_ids=waiting_later)
        observe(pool, [], now_s=0)

    pool.plan(allocations={}, demand=1, task_ids={"t1"})
    assert pool.should_abort == should_abort


def test_cancelled_allocation_is_not_a_failure() -> None:
    pool = make_pool()
    pool.record_submitted("1", ticket="a")
    pool.record_cancelled("1")
    pool.plan(allocations={}, demand=0)
    assert not pool.failed


def test_unobserved_allocation_is_not_a_failure() -> None:
    """During a long gap between polls, a worker may have come and gone."""
    pool = make_pool()
    pool.record_submitted("1", ticket="a")
    observe(pool, [], now_s=3600)
    pool.plan(allocations={}, demand=0)
    assert not pool.failed


def test_pool_infers_python_version_if_workers_agree() -> None:
    old, new = [
        replace(make_worker(), labels={"pool": "cpu", "python": version}) for version in ("3.11", "3.12")
    ]
    assert make_pool(new, new).labels == {"python": "3.12"}
    assert make_pool(old, new).labels == {}
