"""Process-free executor tests: reconciliation, leases, frames, records and settings."""

import os
import time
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
from tests.raftd.executor.fakes import FakeClock, assignment, token
from tests.support.reasons import task_error


def never(_: Assignment) -> bool:
    return False


def always(_: Assignment) -> bool:
    return True


CANCEL = StopReason.CANCELLED
TABLE = [
    # The columns are: a name, the attempts in the leader's record, the attempts that run on this node, those that have
    # ended here but are not recorded as ended, whether an attempt is stale, and the expected plan. A plan contains the
    # attempts to kill, to stop and to start.
    ("nothing anywhere", (), (), (), never, ReconcilePlan((), (), ())),
    ("runs as recorded", (assignment(1),), (1,), (), always, ReconcilePlan((), (), ())),
    ("is missing", (assignment(1),), (), (), never, ReconcilePlan((), (), (assignment(1),))),
    ("was running, but does not exist any more", (assignment(1),), (), (), always, ReconcilePlan((), (), ())),
    ("has ended, but that is not recorded yet", (assignment(1),), (), (1,), never, ReconcilePlan((), (), ())),
    ("belongs to an older assignment", (), (1,), (), always, ReconcilePlan((token(1),), (), ())),
    ("shall end", (assignment(1, stop=CANCEL),), (1,), (), always, ReconcilePlan((), ((token(1), CANCEL),), ())),
    ("must stop, but has already finished", (assignment(1, stop=CANCEL),), (), (1,), never, ReconcilePlan((), (), ())),
    ("must stop before it starts", (assignment(1, stop=CANCEL),), (), (), never,
     ReconcilePlan((), (), (assignment(1, stop=CANCEL),))),
    ("two attempts for one slot", (assignment(3), assignment(2)), (1,), (), never,
     ReconcilePlan((token(1),), (), (assignment(2), assignment(3)))),
]  # fmt: skip


@pytest.mark.parametrize(
    ("desired", "running", "unrecorded", "stale", "plan"),
    [row[1:] for row in TABLE],
    ids=[row[0] for row in TABLE],
)
def test_reconciliation(desired, running, unrecorded, stale, plan) -> None:  # type: ignore[no-untyped-def]  # a table
    assert reconcile(desired, {token(n) for n in running}, {token(n) for n in unrecorded}, stale) == plan


def test_a_lease_counts_from_sending_and_never_shrinks() -> None:
    clock = FakeClock()
    lease = Lease(clock, 1_000)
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


def test_an_expired_lease_can_be_renewed() -> None:
    clock = FakeClock()
    lease = Lease(clock, 1_000)
    assert lease.renew(lease.next_heartbeat())
    late = lease.next_heartbeat()
    clock.now_ms += 1_000
    assert lease.renew(late) is None, "the new lease would have ended, too"
    assert lease.renew(lease.next_heartbeat())
    assert lease.valid


def test_a_dropped_lease_is_not_renewed_by_an_earlier_heartbeat() -> None:
    lease = Lease(FakeClock(), 1_000)
    early = lease.next_heartbeat()
    lease.drop()
    assert lease.renew(early) is None
    assert lease.renew(lease.next_heartbeat())


def test_renewal_slower_than_the_lease_has_no_effect() -> None:
    clock = FakeClock()
    lease = Lease(clock, 1_000)
    sequence = lease.next_heartbeat()
    clock.now_ms += 1_000
    assert lease.renew(sequence) is None
    assert not lease.valid


@given(
    st.lists(st.builds(BlobResponse, st.text(), path=st.binary(max_size=300)), max_size=8),
    st.lists(st.integers(1, 50), min_size=1),
)
def test_frames_are_decoded_from_any_pieces(frames: list[BlobResponse], blocked_links: list[int]) -> None:
    data = b"".join(map(encode, frames))
    decoder, seen, at, turn = Decoder(), [], 0, 0
    while at < len(data):
        size = blocked_links[turn % len(blocked_links)]
        seen += list(decoder.feed(data[at : at + size]))
        at, turn = at + size, turn + 1
    assert seen == frames


def test_requests_and_reports_keep_their_fields() -> None:
    request = RunRequest(3, 2, "1.9", "noop", ("a",), b"p", {"K": "v"}, None, 5, 6, 7, 8)
    report = AttemptReport("1.9", "failed", task_error("why"), "file", b"", b"/some/where\xff", 1, 2, True)
    assert Decoder().feed(encode(request) + encode(report)) == [request, report]


def test_records_keep_their_fields() -> None:
    record = SupervisorMessage(Op.EXITED, 3, 1 << 31, 4_000_000, -1, ExitCause.EXPIRED)
    data = record.encode()
    assert len(data) == MESSAGE_BYTES
    again = decode(data)
    assert [getattr(again, name) for name in record.__slots__] == [
        getattr(record, n) for n in record.__slots__
    ]


def test_descendants_and_children() -> None:
    table = {1: 0, 10: 1, 11: 10, 12: 11, 20: 1, 21: 20}
    assert syscalls.descendants((10,), table) == {11, 12}
    assert syscalls.children(1, table) == {10, 20}


def test_process_tables_of_ps_and_proc_agree() -> None:
    assert syscalls._table_from_ps()[os.getpid()] == os.getppid() == syscalls.process_table()[os.getpid()]


@pytest.mark.parametrize(
    ("status", "words"),
    [
        (0, ""),
        (3 << 8, "exit status 3"),
        (15, "killed by signal 15 (SIGTERM)"),
        (11 | 128, "killed by signal 11 (SIGSEGV)"),
    ],
)
def test_status_reason(status: int, words: str) -> None:
    assert describe_reason(status_reason(status)) == words


def test_tasks_do_not_inherit_raftd_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTD_TOKEN", "secret")
    monkeypatch.setenv("RAFTCTL_CLUSTER", "mine")
    monkeypatch.setenv("COLOUR", "green")
    env = ExecutorConfig(NodeConfig(tmp_path), store_id=2, name="n1").base_env()
    assert env["COLOUR"] == "green"
    assert not {"RAFTD_TOKEN", "RAFTCTL_CLUSTER"} & env.keys()


def test_a_sleeping_machine_uses_up_leases_only_if_others_may_take_its_tasks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    awake_ms, asleep_ms = 5_000, 3_600_000
    clocks = {time.CLOCK_MONOTONIC: awake_ms, time.CLOCK_BOOTTIME: awake_ms + asleep_ms}
    monkeypatch.setattr(time, "clock_gettime_ns", lambda number: clocks[number] * 1_000_000)
    monkeypatch.setattr(syscalls._Clock, "clock_id", syscalls._Clock.clock_id)
    assert (syscalls.includes_suspend(), syscalls.boottime_ms()) == (True, awake_ms + asleep_ms)
    syscalls.exclude_suspend()
    assert (syscalls.includes_suspend(), syscalls.boottime_ms()) == (False, awake_ms)


def test_parents_are_listed_before_their_children() -> None:
    """Processes are killed in this order, so that none sees its child die. A child can have a lower id."""
    assert descendants_in_order([9], {1: 5, 5: 7, 7: 9, 3: 4}) == [7, 5, 1]
