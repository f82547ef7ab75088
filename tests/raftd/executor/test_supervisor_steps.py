"""Single steps of the supervisor's event loop, for situations that real slots cannot produce on demand.

The test process acts as the supervisor: it fills in the slots, and calls the private steps of ``Supervisor.run``. A
process table maps each pid to its parent. A ``dying`` slot is one whose process tree is being killed.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from raftd.executor import supervisor
from raftd.executor.supervisor import MESSAGE_BYTES, ExitCause, Op, SupervisorMessage, decode
from raftd.slot.syscalls import boottime_ms
from tests.support.waiting import wait_until

WAIT_S = 30.0


class FakeProcessTable:
    """A fake process table, because a test cannot create a process that survives SIGKILL."""

    def __init__(self, table: dict[int, int], unkillable: int) -> None:
        self.table = table
        self.unkillable = {unkillable}
        self.scan_count = 0

    def scan(self) -> dict[int, int]:
        self.scan_count += 1
        return dict(self.table)

    def send(self, pids: list[int], number: signal.Signals) -> set[int]:
        """Kill the processes, and reparent their children to the supervisor."""
        killed = set(pids) - self.unkillable
        survivors = {pid: parent for pid, parent in self.table.items() if pid not in killed}
        self.table = {
            pid: parent if parent in survivors else os.getpid() for pid, parent in survivors.items()
        }
        return set()


def test_unkillable_process_blocks_only_its_own_slot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own_pid = os.getpid()
    # The first slot has the processes 10 -> 11 -> 12, and the second has 20 -> 21.
    processes = FakeProcessTable({10: own_pid, 11: 10, 12: 11, 20: own_pid, 21: 20}, unkillable=12)
    monkeypatch.setattr(supervisor, "process_table", processes.scan)
    monkeypatch.setattr(supervisor, "send_signal", processes.send)
    node_end, supervisor_end = socket.socketpair()
    with node_end, supervisor_end:
        node_end.settimeout(WAIT_S)
        supervisor_end.setblocking(False)
        instance = supervisor.Supervisor(supervisor_end, str(tmp_path), mark=1, slots=2, nice=0)
        first = supervisor.SlotProcess(index=0, serial=1, pid=10)
        second = supervisor.SlotProcess(index=1, serial=2, pid=20)
        instance._slots = [first, second]

        def poll_until(done: Callable[[], bool], description: str) -> None:
            def poll() -> bool:
                instance._kill_dying()
                return done()

            wait_until(poll, WAIT_S, description)

        # Both slots are killed, but only the second is reported as exited.
        for slot in (first, second):
            instance._start_killing(slot, ExitCause.KILLED)
            instance._kill_dying()
            slot.status = signal.SIGKILL  # stands in for waitpid, which cannot reap a fake process
        poll_until(lambda: instance._slots == [first], "only the second process to be removed")
        assert decode(node_end.recv(MESSAGE_BYTES)).serial == second.serial

        # Retries back off exponentially from 10 ms, so a few scans take the delay past 160 ms.
        scans_before = processes.scan_count
        poll_until(lambda: instance._next_kill_ms - boottime_ms() > 160, "the checks to become less frequent")
        assert processes.scan_count - scans_before < 10

        # The first slot is reported once its last process dies.
        processes.unkillable.clear()
        poll_until(lambda: not instance._slots, "the first process to be removed")
        assert decode(node_end.recv(MESSAGE_BYTES)).serial == first.serial


def test_slot_that_outlived_lease_is_covered_by_next_lease(tmp_path: Path) -> None:
    node_end, supervisor_end = socket.socketpair()
    with node_end, supervisor_end:
        instance = supervisor.Supervisor(supervisor_end, str(tmp_path), mark=1, slots=1, nice=0)
        slot = supervisor.SlotProcess(index=0, serial=1, pid=10)
        instance._slots = [slot]
        past_ms = 1
        future_ms = boottime_ms() + 3_600_000

        def set_deadline(op: Op, until_ms: int) -> None:
            instance._handle(SupervisorMessage(op, slot.index, slot.serial, value=until_ms))
            instance._check_lease()

        # The slot has its own lease for a long attempt, so it survives the expiry of the node lease.
        set_deadline(Op.SLOT_LEASE, future_ms)
        set_deadline(Op.LEASE, past_ms)
        assert not slot.dying

        # The node lease is renewed. Then the long attempt finishes, and the slot's own lease is revoked.
        set_deadline(Op.LEASE, future_ms)
        set_deadline(Op.SLOT_LEASE, until_ms=0)
        assert not slot.dying

        set_deadline(Op.LEASE, past_ms)
        assert slot.dying


def test_unknown_orphan_is_attributed_to_all_possibly_dead_slots() -> None:
    own_pid = os.getpid()
    killed = supervisor.SlotProcess(index=0, serial=0, pid=10)
    crashed = supervisor.SlotProcess(index=1, serial=1, pid=20)
    healthy = supervisor.SlotProcess(index=2, serial=2, pid=30)
    slots = [killed, crashed, healthy]
    orphan = 21  # a child of the crashed slot

    # The orphan is first seen while another slot is killed. Its parent is gone, but is not reaped yet.
    killed.dying = True
    supervisor.update_trees(
        slots,
        to_kill={killed.pid, orphan},
        table={killed.pid: own_pid, orphan: own_pid, healthy.pid: own_pid},
    )

    remaining = {orphan: own_pid, healthy.pid: own_pid}
    crashed.dying = True
    supervisor.update_trees(slots, to_kill={orphan}, table=remaining)
    assert orphan in crashed.tree

    # A slot that dies only later does not have to wait for the orphan.
    healthy.dying = True
    supervisor.update_trees(slots, to_kill={orphan, healthy.pid}, table=remaining)
    assert healthy.tree == {healthy.pid}


def test_failed_slot_start_is_retried_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "deleted"))
    with socket.socket() as control:
        instance = supervisor.Supervisor(control, str(tmp_path), mark=1, slots=1, nice=0)
        instance._lock_fd = control.fileno()  # slots inherit the lock; any open descriptor will do
        before_ms = boottime_ms()
        instance._start_due_slots()
    assert "cannot start slot 0: [Errno 2]" in capsys.readouterr().err
    assert not instance._slots
    assert instance._start_at_ms[0] > before_ms


@pytest.mark.parametrize("has_group", [True, False])
def test_group_kill_fallback_spares_healthy_slots(tmp_path: Path, has_group: bool) -> None:
    """Outside Linux, slots are also killed by process group. A slot that has just started has no group yet."""
    with (
        socket.socket() as control,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=has_group) as dying,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as healthy,
    ):
        instance = supervisor.Supervisor(control, str(tmp_path), mark=1, slots=2, nice=0)
        instance._slots = [
            supervisor.SlotProcess(index=0, serial=1, pid=dying.pid),
            supervisor.SlotProcess(index=1, serial=2, pid=healthy.pid),
        ]
        instance._slots[0].dying = True
        instance._kill_groups()
    assert dying.returncode == -signal.SIGKILL
    assert healthy.returncode == 0  # ``cat`` exits when the block closes its stdin
