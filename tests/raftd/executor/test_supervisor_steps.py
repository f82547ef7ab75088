"""Single steps of the supervisor's event loop, for situations that real slots cannot produce on demand.

The test process acts as the supervisor: it fills in the slots, and calls the private steps of ``Supervisor.run``. A
process table maps each pid to its parent. A ``dying`` slot is one whose process tree is being killed.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest

from raftd.executor import supervisor
from raftd.executor.supervisor import ExitCause, Op, SupervisorMessage
from raftd.slot.system import conventions, proc_table, syscalls
from raftd.slot.system.lease_clock import boottime_ms
from tests.support.waiting import wait_until

WAIT_S = 30.0


class FakeKernel:
    """Fake processes, because real ones neither survive SIGKILL nor exit at a chosen point of a scan.

    There are two slots: the first has the processes 10 -> 11 -> 12, and the second has 20 -> 21.

    Attributes:
        on_scan: receives each scan's result, and may change it.
        unlisted: the processes that only a scan finds, such as the children of other threads.
    """

    def __init__(self) -> None:
        self.table = {10: os.getpid(), 11: 10, 12: 11, 20: os.getpid(), 21: 20}
        self.sessions = {10: 10, 11: 10, 12: 10, 20: 20, 21: 20}
        self.unkillable: set[int] = set()
        self.unlisted: set[int] = set()
        self.zombies: list[int] = []
        self.scan_count = 0
        self.on_scan: Callable[[dict[int, int]], None] = lambda _: None

    def scan(self) -> dict[int, int]:
        self.scan_count += 1
        table = dict(self.table)
        self.on_scan(table)
        return table

    def children(self, pid: int) -> set[int]:
        return proc_table.children(pid, self.table) - self.unlisted

    def send(self, pids: Iterable[int], number: signal.Signals) -> set[int]:
        """Kill the processes, and reparent their children to the supervisor."""
        for pid in pids:
            if pid in self.table and pid not in self.unkillable:
                if self.table.pop(pid) == os.getpid():
                    self.zombies.append(pid)
                self.table |= {child: os.getpid() for child, parent in self.table.items() if parent == pid}
        return set()

    def waitpid(self, pid: int, options: int) -> tuple[int, int]:
        return (self.zombies.pop(), signal.SIGKILL) if self.zombies else (0, 0)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> FakeKernel:
    kernel = FakeKernel()
    monkeypatch.setattr(syscalls, "LINUX", True)
    monkeypatch.setattr(proc_table, "main_thread_children", kernel.children)
    monkeypatch.setattr(supervisor, "process_table", kernel.scan)
    monkeypatch.setattr(supervisor, "send_signal", kernel.send)
    monkeypatch.setattr(os, "waitpid", kernel.waitpid)
    monkeypatch.setattr(os, "getsid", kernel.sessions.__getitem__)
    return kernel


@pytest.fixture
def instance(tmp_path: Path, kernel: FakeKernel) -> Iterator[supervisor.Supervisor]:
    """A supervisor of the fake kernel's two slots."""
    node_end, supervisor_end = socket.socketpair()
    with node_end, supervisor_end:
        instance = supervisor.Supervisor(supervisor_end, str(tmp_path), mark=1, slots=2, nice=0)
        instance._slots = [
            supervisor.SlotProcess(index=0, serial=1, pid=10),
            supervisor.SlotProcess(index=1, serial=2, pid=20),
        ]
        instance._start_at_ms.clear()  # from now on, it lists the slots that were reported as exited
        yield instance


def kill_until(instance: supervisor.Supervisor, done: Callable[[], bool], description: str) -> None:
    def step() -> bool:
        instance._reap()
        instance._kill_dying()
        return done()

    wait_until(step, WAIT_S, description)


def test_unkillable_process_blocks_only_its_own_slot(
    instance: supervisor.Supervisor, kernel: FakeKernel
) -> None:
    kernel.unkillable = {12}
    first, second = instance._slots

    # Both slots are killed, but only the second is reported as exited.
    for slot in (first, second):
        instance._start_killing(slot, ExitCause.KILLED)
    kill_until(instance, lambda: instance._slots == [first], "only the second process to be removed")
    assert [*instance._start_at_ms] == [second.index]

    # Retries back off exponentially from 10 ms, so a few scans take the delay past 160 ms.
    scans_before = kernel.scan_count
    kill_until(instance, lambda: instance._next_kill_ms - boottime_ms() > 160, "less frequent checks")
    assert kernel.scan_count - scans_before < 10

    # The first slot is reported once its last process dies.
    kernel.unkillable.clear()
    kill_until(instance, lambda: not instance._slots, "the first process to be removed")
    assert [*instance._start_at_ms] == [second.index, first.index]


def test_tree_is_killed_before_first_scan(instance: supervisor.Supervisor, kernel: FakeKernel) -> None:
    """A scan takes seconds if the tasks starve the node of CPU time, and minutes above ``memory.high``."""
    scans: list[dict[int, int]] = []
    kernel.on_scan = scans.append
    instance._start_killing(instance._slots[0], ExitCause.EXPIRED)
    kill_until(instance, lambda: len(instance._slots) == 1, "the slot to be removed")
    assert scans[0].keys() == kernel.table.keys() == {20, 21}


def test_daemon_forked_during_scan_dies_before_slot_is_reported(
    instance: supervisor.Supervisor, kernel: FakeKernel
) -> None:
    def fork_and_die(table: dict[int, int]) -> None:
        """After the scan has listed /proc, the program forks a daemon, and then dies with its slot."""
        if kernel.scan_count == 1:
            kernel.table[13] = 11
            kernel.sessions[13] = 13
            kernel.send((11, 12), signal.SIGKILL)
            del table[11], table[12]

    kernel.unlisted = {11, 13}
    kernel.on_scan = fork_and_die
    instance._start_killing(instance._slots[0], ExitCause.EXPIRED)
    kill_until(instance, lambda: len(instance._slots) == 1, "the slot to be removed")
    assert kernel.table.keys() == {20, 21}


def test_scan_comes_first_without_subreapers(
    instance: supervisor.Supervisor, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On macOS, init adopts a dead slot's children, so no later scan could attribute them."""
    monkeypatch.setattr(syscalls, "LINUX", False)
    scans: list[dict[int, int]] = []
    kernel.on_scan = scans.append
    instance._start_killing(instance._slots[0], ExitCause.EXPIRED)
    instance._kill_dying()
    assert scans[0][11] == 10


def test_sockets_stay_open_until_received_on_macos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    slot_ends: list[socket.socket] = []

    def spawn(*_: object, file_actions: list[tuple[int, ...]]) -> int:
        [fd] = (action[1] for action in file_actions if action[2] == conventions.SOCKET_FD)
        slot_ends.append(socket.socket(fileno=os.dup(fd)))
        return 10

    monkeypatch.setattr(syscalls, "LINUX", False)
    monkeypatch.setattr(os, "posix_spawn", spawn)
    node_end, supervisor_end = socket.socketpair()
    with node_end, supervisor_end:
        instance = supervisor.Supervisor(supervisor_end, str(tmp_path), mark=1, slots=1, nice=0)
        instance._spawn(0)
        spawned = supervisor.decode(node_end.recv(supervisor.MESSAGE_BYTES))  # discards the descriptors

    with slot_ends[0] as slot_end:
        with pytest.raises(BlockingIOError):
            slot_end.recv(1, socket.MSG_DONTWAIT)
        instance._handle(SupervisorMessage(Op.RECEIVED, serial=spawned.serial))
        assert slot_end.recv(1) == b""


def test_spawning_yields_to_the_loop_and_waits_for_raftd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "posix_spawn", lambda *_, **__: 10)
    node_end, supervisor_end = socket.socketpair()
    with node_end, supervisor_end:
        instance = supervisor.Supervisor(supervisor_end, str(tmp_path), mark=1, slots=100, nice=0)
        instance._start_due_slot()
        assert len(instance._slots) == 1

        for _ in range(100):
            instance._start_due_slot()
        assert len(instance._slots) < 100
        assert instance._timeout_ms() > 0, "it must not spin meanwhile"

        for slot in instance._slots:  # grows with each acknowledgement
            instance._handle(SupervisorMessage(Op.RECEIVED, serial=slot.serial))
            instance._start_due_slot()
        assert len(instance._slots) == 100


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
        instance._start_due_slot()
    assert "cannot start slot 0: [Errno 2]" in capsys.readouterr().err
    assert not instance._slots
    assert instance._start_at_ms[0] > before_ms


@pytest.mark.parametrize("has_group", [True, False])
def test_group_kill_spares_healthy_slots(tmp_path: Path, has_group: bool) -> None:
    """A slot that has just started has no process group yet."""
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
