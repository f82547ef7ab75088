"""Process-free executor tests: reconciliation, leases, frames, records and settings."""

import os
import time
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.base.config import NodeConfig
from raftd.base.reason_messages import describe_reason
from raftd.executor.attach_loop import Lease, ReconcilePlan, reconcile
from raftd.executor.config import ExecutorConfig
from raftd.executor.supervisor import MESSAGE_BYTES, ExitCause, Op, SupervisorMessage, decode
from raftd.scheduler.state.attach import Assignment
from raftd.scheduler.state.model import StopReason
from raftd.slot import syscalls
from raftd.slot.frames import AttemptReport, BlobResponse, Decoder, RunRequest, encode
from raftd.slot.resource_limits import status_reason
from raftd.slot.syscalls import descendants_in_order
from raftd.spec.records import FencingToken
from tests.raftd.executor.fakes import FakeClock, make_assignment, token
from tests.support.reasons import task_error


@dataclass
class ReconcileCase:
    """The arguments of ``reconcile``, and the plan that it should return."""

    name: str
    desired: tuple[Assignment, ...] = ()  # assigned by the leader
    running: tuple[FencingToken, ...] = ()
    unrecorded: tuple[FencingToken, ...] = ()  # finished, but not yet acknowledged
    is_stale: bool = False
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


def test_lease_starts_at_send_time_and_never_shrinks() -> None:
    clock = FakeClock()
    lease = Lease(clock, lease_ms=1_000)
    assert not lease.valid

    first = lease.next_heartbeat()
    clock.now_ms += 100
    second = lease.next_heartbeat()
    clock.now_ms += 100
    assert lease.renew(second) == clock.now_ms - 100
    assert lease.deadline_ms == clock.now_ms + 900
    assert lease.renew(first) is None
    assert lease.renew(second) is None

    clock.now_ms += 900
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


@given(
    st.lists(st.builds(BlobResponse, st.text(), path=st.binary(max_size=300)), max_size=8),
    st.lists(st.integers(1, 50), min_size=1),
)
def test_frame_decoding_is_independent_of_chunk_boundaries(
    frames: list[BlobResponse], chunk_sizes: list[int]
) -> None:
    data = b"".join(map(encode, frames))
    decoder = Decoder()
    sizes = cycle(chunk_sizes)
    decoded = []
    while data:
        size = next(sizes)
        decoded += decoder.feed(data[:size])
        data = data[size:]
    assert decoded == frames


def test_request_and_report_round_trip() -> None:
    request = RunRequest(
        task_id=3,
        attempt=2,
        token="1.9",
        kind="noop",
        args=("a",),
        payload=b"p",
        env={"K": "v"},
        array_index=None,
        deadline_ms=5,
        inline_bytes=6,
        result_limit_bytes=7,
        node_limit_bytes=8,
    )
    report = AttemptReport(
        token="1.9",
        outcome="failed",
        reason=task_error("why"),
        result="file",
        data=b"",
        path=b"/some/where\xff",
        started_at_ms=1,
        finished_at_ms=2,
        sigterm=True,
    )
    assert Decoder().feed(encode(request) + encode(report)) == [request, report]


def test_supervisor_message_round_trip() -> None:
    message = SupervisorMessage(
        Op.EXITED, slot=3, serial=1 << 31, pid=4_000_000, value=-1, cause=ExitCause.EXPIRED
    )
    data = message.encode()
    assert len(data) == MESSAGE_BYTES
    decoded = decode(data)
    for name in message.__slots__:
        assert getattr(decoded, name) == getattr(message, name)


def test_descendants_and_children() -> None:
    table = {1: 0, 10: 1, 11: 10, 12: 11, 20: 1, 21: 20}  # pid -> parent pid
    assert syscalls.descendants((10,), table) == {11, 12}
    assert syscalls.children(1, table) == {10, 20}


def test_process_tables_of_ps_and_proc_agree() -> None:
    assert syscalls._table_from_ps()[os.getpid()] == os.getppid() == syscalls.process_table()[os.getpid()]


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        pytest.param(0, "", id="success"),
        pytest.param(3 << 8, "exit status 3", id="exit status in high byte"),
        pytest.param(15, "killed by signal 15 (SIGTERM)", id="signal"),
        pytest.param(11 | 128, "killed by signal 11 (SIGSEGV)", id="signal with core dump flag"),
    ],
)
def test_status_reason(status: int, expected: str) -> None:
    assert describe_reason(status_reason(status)) == expected


def test_tasks_do_not_inherit_raftd_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTD_TOKEN", "secret")
    monkeypatch.setenv("RAFTCTL_CLUSTER", "mine")
    monkeypatch.setenv("COLOUR", "green")
    env = ExecutorConfig(NodeConfig(tmp_path), store_id=2, name="n1").base_env()
    assert env["COLOUR"] == "green"
    assert not {"RAFTD_TOKEN", "RAFTCTL_CLUSTER"} & env.keys()


def test_lease_clock_includes_suspend_unless_excluded(monkeypatch: pytest.MonkeyPatch) -> None:
    awake_ms = 5_000
    asleep_ms = 3_600_000
    clocks = {time.CLOCK_MONOTONIC: awake_ms, time.CLOCK_BOOTTIME: awake_ms + asleep_ms}
    monkeypatch.setattr(time, "clock_gettime_ns", lambda number: clocks[number] * 1_000_000)
    monkeypatch.setattr(syscalls._Clock, "clock_id", syscalls._Clock.clock_id)
    assert syscalls.includes_suspend()
    assert syscalls.boottime_ms() == awake_ms + asleep_ms

    syscalls.exclude_suspend()
    assert not syscalls.includes_suspend()
    assert syscalls.boottime_ms() == awake_ms


def test_parents_are_listed_before_their_children() -> None:
    """Processes are killed in this order, so that none sees its child die. A child can have a lower id."""
    parent_by_pid = {1: 5, 5: 7, 7: 9, 3: 4}
    assert descendants_in_order(roots=[9], table=parent_by_pid) == [7, 5, 1]
