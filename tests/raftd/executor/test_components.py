"""The pure components of the attach loop: ``reconcile`` and ``Lease``.

``token(n)`` is the fencing token of ``make_assignment(n)``. ``Lease.renew`` takes a heartbeat's sequence number,
and returns that heartbeat's send time, or None if the lease was not extended.
"""

from dataclasses import dataclass

import pytest

from raftd.executor.attach_loop import Lease, ReconcilePlan, reconcile
from raftd.scheduler.attach.messages import Assignment
from raftd.scheduler.state.model import StopReason
from raftd.spec.records import FencingToken
from tests.raftd.executor.fakes import FakeClock, make_assignment, token


@dataclass
class ReconcileCase:
    """The arguments of ``reconcile``, and the plan that it should return."""

    name: str
    desired: tuple[Assignment, ...] = ()  # assigned by the leader
    running: tuple[FencingToken, ...] = ()
    unrecorded: tuple[FencingToken, ...] = ()  # finished, but not yet acknowledged
    is_stale: bool = False  # whether the slot has already accepted this token or a higher one
    # The expected plan:
    kill: tuple[FencingToken, ...] = ()
    stop: tuple[tuple[FencingToken, StopReason], ...] = ()
    start: tuple[Assignment, ...] = ()


ACTIVE = make_assignment(1)
STOPPING = make_assignment(1, stop=StopReason.CANCELLED)
RECONCILE_CASES = [
    ReconcileCase("empty"),
    ReconcileCase("in sync", desired=(ACTIVE,), running=(token(1),), is_stale=True),
    ReconcileCase("missing", desired=(ACTIVE,), start=(ACTIVE,)),
    ReconcileCase("stale", desired=(ACTIVE,), is_stale=True),
    ReconcileCase("finished but unrecorded", desired=(ACTIVE,), unrecorded=(token(1),)),
    ReconcileCase("no longer assigned", running=(token(1),), is_stale=True, kill=(token(1),)),
    ReconcileCase(
        "stop requested",
        desired=(STOPPING,),
        running=(token(1),),
        is_stale=True,
        stop=((token(1), StopReason.CANCELLED),),
    ),
    ReconcileCase("stop requested after finish", desired=(STOPPING,), unrecorded=(token(1),)),
    ReconcileCase("stop requested before start", desired=(STOPPING,), start=(STOPPING,)),
    ReconcileCase(
        "starts in token order",
        desired=(make_assignment(3), make_assignment(2)),
        running=(token(1),),
        kill=(token(1),),
        start=(make_assignment(2), make_assignment(3)),
    ),
]


@pytest.mark.parametrize("case", RECONCILE_CASES, ids=lambda case: case.name)
def test_reconciliation(case: ReconcileCase) -> None:
    plan = reconcile(case.desired, set(case.running), set(case.unrecorded), lambda _: case.is_stale)
    assert plan == ReconcilePlan(case.kill, case.stop, case.start)


def renew_after(lease: Lease, clock: FakeClock, delay_ms: int) -> None:
    clock.now_ms += delay_ms
    lease.renew(lease.next_heartbeat())


@pytest.mark.parametrize(
    ("delay_ms", "is_late"), [(2_000, False), (4_000, False), (5_000, True), (9_000, True), (60_000, False)]
)
def test_renewal_close_to_the_expiry_is_reported_for_an_hour(delay_ms: int, is_late: bool) -> None:
    clock = FakeClock()
    lease = Lease(clock, lease_ms=6_000)
    for step_ms in (0, delay_ms, 2_000):
        renew_after(lease, clock, step_ms)
    assert lease.has_late_renewals == is_late
    clock.now_ms += 3_600_000
    assert not lease.has_late_renewals


def test_each_lease_expiry_is_counted_once_and_ages_out() -> None:
    clock = FakeClock()
    lease = Lease(clock, lease_ms=6_000)
    for step_ms in (0, 5_000, 7_000):
        renew_after(lease, clock, step_ms)
    assert lease.count_expiries(60_000) == 1
    clock.now_ms += 7_000
    assert lease.count_expiries(60_000) == 2
    lease.drop()
    assert lease.count_expiries(60_000) == 2
    clock.now_ms += 60_000
    assert lease.count_expiries(60_000) == 0


def test_raising_the_lease_clears_late_renewals() -> None:
    clock = FakeClock()
    lease = Lease(clock, lease_ms=6_000)
    renew_after(lease, clock, 0)
    renew_after(lease, clock, 5_000)
    lease.lease_ms = 60_000
    renew_after(lease, clock, 5_000)
    assert not lease.has_late_renewals


def test_lease_starts_at_send_time_and_never_shrinks() -> None:
    clock = FakeClock()
    lease = Lease(clock, lease_ms=1_000)
    assert not lease.valid

    first = lease.next_heartbeat()
    clock.now_ms += 100
    second_sent_ms = clock.now_ms
    second = lease.next_heartbeat()
    clock.now_ms += 100
    assert lease.renew(second) == second_sent_ms
    assert lease.deadline_ms == second_sent_ms + 1_000

    # Reordered and duplicate renewals have no effect.
    assert lease.renew(first) is None
    assert lease.renew(second) is None

    clock.now_ms = second_sent_ms + 1_000
    assert not lease.valid


def test_expired_lease_can_be_renewed() -> None:
    clock = FakeClock()
    lease = Lease(clock, lease_ms=1_000)
    assert lease.renew(lease.next_heartbeat())

    late = lease.next_heartbeat()
    clock.now_ms += 1_000
    assert lease.renew(late) is None, "the renewed lease would already have expired"
    assert lease.renew(lease.next_heartbeat())
    assert lease.valid


def test_dropped_lease_ignores_earlier_heartbeats() -> None:
    lease = Lease(FakeClock(), lease_ms=1_000)
    early = lease.next_heartbeat()
    lease.drop()
    assert lease.renew(early) is None
    assert lease.renew(lease.next_heartbeat())


def test_renewal_slower_than_the_lease_has_no_effect() -> None:
    clock = FakeClock()
    lease = Lease(clock, lease_ms=1_000)
    sequence = lease.next_heartbeat()
    clock.now_ms += 1_000
    assert lease.renew(sequence) is None
    assert not lease.valid
