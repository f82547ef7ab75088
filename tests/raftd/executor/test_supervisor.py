"""No task process outlives the lease or raftd.

The supervisor kills task processes. If it dies, its parent process, the guard, does so instead.
"""

import fcntl
import json
import os
import queue
import resource
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftd.base.fd_limits import INHERITED_LIMIT
from raftd.base.reason_messages import describe_reason
from raftd.errors import IncarnationLost, StorageError
from raftd.executor import supervisor, supervisor_client
from raftd.executor.supervisor import FDS_COUNT, MESSAGE_BYTES, ExitCause, Op, SupervisorMessage, decode
from raftd.scheduler.state.attach import AttemptLease
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.syscalls import boottime_ms, children, descendants, process_table, send_signal
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment, token
from tests.raftd.executor.process_fixtures import ProcessTree
from tests.raftd.executor.slot_processes import wait_until_started
from tests.support.waiting import eventually, wait_until

TREE = str(Path(__file__).parent / "tree.py")
DRIVER = "tests.raftd.executor.driver"
WAIT_S = 30.0


class Driver:
    """A handle on ``driver.py``, a killable stand-in for raftd that runs an executor."""

    def __init__(self, directory: Path, lease_ms: int, *argv: str) -> None:
        # ``env`` can ignore SIGCHLD, as some programs that start services do.
        self.process = subprocess.Popen(
            [
                "env",
                "--ignore-signal=CHLD",
                sys.executable,
                "-m",
                DRIVER,
                str(directory),
                str(lease_ms),
                *argv,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.supervisor = 0
        self._events: queue.Queue[dict[str, Any]] = queue.Queue()
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for line in lines:
                self._events.put(json.loads(line))

    def wait_for_event(self, name: str) -> dict[str, Any]:
        """Wait for this event, skipping earlier ones."""
        while True:
            event = self._events.get(timeout=WAIT_S)
            if event["event"] == name:
                return event

    def signal(self, number: signal.Signals) -> None:
        os.kill(self.process.pid, number)

    def descendants(self) -> set[int]:
        """Return the pids of the driver's descendants: guard, supervisor, slots and tasks."""
        return descendants((self.process.pid,), process_table())

    def shut_down(self) -> None:
        """Shut the executor down gracefully and wait for its process to exit."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        assert self.process.wait(WAIT_S) == 0

    def reap(self) -> None:
        self.process.kill()
        self.process.wait()
        assert self.process.stdin is not None
        self.process.stdin.close()


@pytest.fixture
def drivers() -> Iterator[list[Driver]]:
    instances: list[Driver] = []
    yield instances
    for driver in instances:
        driver.reap()


def start_driver(drivers: list[Driver], directory: Path, *argv: str, lease_ms: int = 60_000) -> Driver:
    driver = Driver(directory, lease_ms, *argv)
    drivers.append(driver)
    driver.supervisor = driver.wait_for_event("ready")["supervisor"]
    return driver


def tree_command(process_tree: ProcessTree) -> list[str]:
    """Return a command that runs five processes until they are killed."""
    return [sys.executable, TREE, str(process_tree.file), "stay"]


def is_locked(directory: Path) -> bool:
    with (directory / "supervisor.lock").open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        return False


def have_exited(pids: set[int]) -> bool:
    return not pids & process_table().keys()


def test_all_processes_exit_when_raftd_is_killed(
    tmp_path: Path, process_tree: ProcessTree, drivers: list[Driver]
) -> None:
    driver = start_driver(drivers, tmp_path, *tree_command(process_tree))
    assert len(process_tree.wait_for_pids()) == 5
    all_pids = driver.descendants()
    assert set(process_tree.pids) < all_pids
    driver.signal(signal.SIGKILL)
    wait_until(lambda: have_exited(all_pids), WAIT_S, "supervisor, slots and tasks to exit")
    wait_until(lambda: not is_locked(tmp_path), WAIT_S, "the lock to be free")


def test_lease_expiry_kills_attempts_of_suspended_raftd(
    tmp_path: Path, process_tree: ProcessTree, drivers: list[Driver]
) -> None:
    driver = start_driver(drivers, tmp_path, *tree_command(process_tree), lease_ms=5_000)
    process_tree.wait_for_pids()
    driver.signal(signal.SIGSTOP)
    wait_until(lambda: not process_tree.alive(), WAIT_S, "the supervisor to kill the task")
    assert driver.supervisor in process_table()

    driver.signal(signal.SIGCONT)
    assert driver.wait_for_event("finished")["outcome"] == "LOST"
    driver.shut_down()


def test_killed_supervisor_is_replaced_with_its_slots(
    tmp_path: Path, process_tree: ProcessTree, drivers: list[Driver]
) -> None:
    driver = start_driver(drivers, tmp_path, *tree_command(process_tree))
    process_tree.wait_for_pids()
    old_pids = driver.descendants()
    os.kill(driver.supervisor, signal.SIGKILL)
    wait_until(lambda: have_exited(old_pids), WAIT_S, "everything under the supervisor to exit")
    wait_until(lambda: len(driver.descendants()) == 3, WAIT_S, "another guard, supervisor and slot")
    driver.shut_down()


def test_daemons_exit_when_raftd_and_supervisor_are_killed(
    tmp_path: Path, process_tree: ProcessTree, drivers: list[Driver]
) -> None:
    """When a slot notices that the supervisor is dead, it kills the processes of its task, and then exits."""
    driver = start_driver(drivers, tmp_path, *tree_command(process_tree))
    process_tree.wait_for_pids()
    all_pids = driver.descendants()
    driver.signal(signal.SIGSTOP)  # a suspended raftd cannot start another supervisor
    os.kill(driver.supervisor, signal.SIGKILL)
    driver.signal(signal.SIGKILL)
    wait_until(lambda: have_exited(all_pids), WAIT_S, "everything to exit")
    wait_until(lambda: not is_locked(tmp_path), WAIT_S, "the lock to be free")


def test_lock_is_held_while_slot_is_alive(tmp_path: Path, drivers: list[Driver]) -> None:
    driver = start_driver(drivers, tmp_path)
    (slot,) = children(driver.supervisor, process_table())
    os.kill(slot, signal.SIGSTOP)
    os.kill(driver.supervisor, signal.SIGSTOP)
    assert is_locked(tmp_path)

    send_signal((driver.supervisor, slot), signal.SIGCONT)
    driver.shut_down()
    wait_until(lambda: not is_locked(tmp_path), WAIT_S, "the lock to be free")


def kill_together(*pids: int) -> None:
    """Kill the processes so that none of them can react to the death of another."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        send_signal(pids, number)


def test_guard_kills_all_task_processes(
    tmp_path: Path, process_tree: ProcessTree, drivers: list[Driver]
) -> None:
    """The guard survives a kill by process name because it is not called raftd, and kills even daemonized tasks."""
    driver = start_driver(drivers, tmp_path, *tree_command(process_tree))
    process_tree.wait_for_pids()
    all_pids = driver.descendants()
    (guard,) = children(driver.process.pid, process_table())
    assert b"raftd" not in Path(f"/proc/{guard}/cmdline").read_bytes()

    kill_together(driver.process.pid, driver.supervisor, *children(driver.supervisor, process_table()))
    wait_until(lambda: have_exited(all_pids), WAIT_S, "the tasks' processes and the guard to exit")


def test_restart_kills_survivors_if_guard_was_killed(
    tmp_path: Path, process_tree: ProcessTree, drivers: list[Driver]
) -> None:
    """If raftd, the supervisor and the guard are killed, the kernel kills only the program's process group.

    The next start must kill the other processes of the task.
    """
    other_dir = tmp_path / "other"
    other_dir.mkdir()
    other = start_driver(drivers, other_dir)
    driver = start_driver(drivers, tmp_path, *tree_command(process_tree))
    program, own_session, in_group, ignorer, daemon = process_tree.wait_for_pids()

    kill_together(driver.process.pid, *driver.descendants() - set(process_tree.pids))
    driver.reap()
    wait_until(lambda: have_exited({program, in_group}), WAIT_S, "the program and its process group to exit")
    assert process_tree.alive() == {own_session, ignorer, daemon}, "precondition: these processes survive"

    other_pids = other.descendants()
    restarted = start_driver(drivers, tmp_path)
    assert not process_tree.alive()
    assert other_pids <= process_table().keys(), "processes of another node are not killed"
    restarted.shut_down()
    other.shut_down()


def test_suspended_supervisor_does_not_block_the_next_one(tmp_path: Path, drivers: list[Driver]) -> None:
    driver = start_driver(drivers, tmp_path)
    os.kill(driver.supervisor, signal.SIGSTOP)
    driver.signal(signal.SIGKILL)
    restarted = start_driver(drivers, tmp_path)
    assert have_exited({driver.supervisor})
    restarted.shut_down()


async def test_expired_lease_kills_idle_slots(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, lease_ms=5_000) as harness:
        await harness.run(make_assignment(1))
        old_pids = children(harness.executor.supervisor.pid, process_table())
        harness.leader.renewing = False
        await eventually(
            lambda: not old_pids & children(harness.executor.supervisor.pid, process_table()),
            WAIT_S,
            "the supervisor to kill the slots",
        )

        harness.leader.renewing = True
        report = await harness.run(make_assignment(2))
        assert report.outcome is AttemptOutcome.SUCCEEDED


async def test_disk_failure_during_new_incarnation_stops_node(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        await eventually(lambda: harness.executor.attach.attached_to, WAIT_S, "the welcome")
        harness.incarnations.rejection = failure = StorageError("the disk is broken")
        assert harness.leader.stream is not None
        harness.leader.stream.push(IncarnationLost("declared lost"))
        await eventually(lambda: harness.fatal == [failure], WAIT_S, "the fatal error")


async def test_attempt_with_longer_lease_is_killed_later(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, lease_ms=4_000, slots=2) as harness:
        harness.leader.attempt_leases = (AttemptLease(token(1), lease_ms=8_000),)
        harness.leader.start(make_assignment(1, "sleep", "1000"), make_assignment(2, "sleep", "1000", slot=1))
        await eventually(lambda: len(harness.executor.slots.running()) == 2, WAIT_S, "both attempts")
        heartbeat_count = len(harness.leader.heartbeats)
        await eventually(
            lambda: len(harness.leader.heartbeats) > heartbeat_count + 1, WAIT_S, "a renewal for both"
        )

        harness.leader.renewing = False
        report = await harness.leader.wait_for_report(token(2))
        assert report.outcome is AttemptOutcome.LOST
        assert [attempt.assignment.token for attempt in harness.executor.slots.running()] == [token(1)]
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.LOST
        assert harness.executor.attach.incarnation == 1


async def test_running_attempts_crash_with_the_supervisor(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        harness.leader.start(make_assignment(1, "sleep", "1000"))
        # An attempt that is still in the queue would start on the new slot.
        await wait_until_started(harness, task_id=1)
        os.kill(harness.executor.supervisor.pid, signal.SIGKILL)
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.CRASHED
        report = await harness.run(make_assignment(2))
        assert report.outcome is AttemptOutcome.SUCCEEDED


async def test_shutdown_cancels_running_attempts(tmp_path: Path, process_tree: ProcessTree) -> None:
    harness = ExecutorHarness(tmp_path, stop_grace_ms=100)
    async with harness:
        harness.leader.start(
            make_assignment(1, "shell", *tree_command(process_tree)),
            make_assignment(2, "sleep", "1"),
        )
        await eventually(process_tree.file.exists, WAIT_S, "the pid file")
        process_tree.wait_for_pids()

    assert {report.token: report.outcome for report in harness.leader.finished} == {
        token(1): AttemptOutcome.CANCELLED,
        token(2): AttemptOutcome.CANCELLED,
    }
    assert "shutting down" in describe_reason(harness.leader.finished[0].reason)
    assert all(message.leaving for message in harness.leader.received if message.finished), (
        "every report must carry the leaving flag"
    )
    assert not process_tree.alive()


async def test_slots_have_the_configured_priority(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, slot_nice=7) as harness:
        task = make_assignment(1, "shell", "cat", "/proc/self/stat", "/proc/self/autogroup")
        report = await harness.run(task)
        assert isinstance(report.result, bytes)
        stat, _, autogroup = report.result.decode().partition("\n")
        _, _, after_command = stat.rpartition(")")
        nice = int(after_command.split()[16])  # field 19 in proc(5)
        assert nice == os.getpriority(os.PRIO_PROCESS, 0) + 7
        assert "nice 7" in autogroup or not autogroup


async def test_tasks_get_original_open_file_limit(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Change the limit, as a node does. An in-process node of an earlier test may already have raised it.
    resource.setrlimit(resource.RLIMIT_NOFILE, (INHERITED_LIMIT - 1, limits[1]))
    try:
        async with ExecutorHarness(tmp_path) as harness:
            report = await harness.run(make_assignment(1, "shell", "sh", "-c", "ulimit -Sn"))
            assert report.result == b"%d\n" % INHERITED_LIMIT
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


async def test_slot_without_descriptors_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    receive = socket.recv_fds
    dropped_fds: list[int] = []

    def receive_fewer(*args: Any) -> tuple[bytes, list[int], int, Any]:
        """Drop some descriptors, as the kernel does if the process has reached its limit of open files."""
        data, fds, flags, address = receive(*args)
        if fds and not dropped_fds:
            dropped_fds.extend(fds[1:])
            del fds[1:]
            for fd in dropped_fds:
                os.close(fd)
        return data, fds, flags, address

    monkeypatch.setattr(supervisor_client, "_RESTART_MAX_S", 0.1)
    monkeypatch.setattr(socket, "recv_fds", receive_fewer)
    async with ExecutorHarness(tmp_path) as harness:
        assert len(dropped_fds) == FDS_COUNT - 1
        report = await harness.run(make_assignment(1))
        assert report.outcome is AttemptOutcome.SUCCEEDED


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
        survivors = {
            pid: parent for pid, parent in self.table.items() if pid not in set(pids) - self.unkillable
        }
        self.table = {
            pid: parent if parent in survivors else os.getpid() for pid, parent in survivors.items()
        }
        return set()


def test_unkillable_process_blocks_only_its_own_slot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own_pid = os.getpid()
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

        for slot in (first, second):
            instance._start_killing(slot, ExitCause.KILLED)
            instance._kill_dying()
            slot.status = signal.SIGKILL
        poll_until(lambda: instance._slots == [first], "only the second process to be removed")
        assert decode(node_end.recv(MESSAGE_BYTES)).serial == second.serial

        scans_before = processes.scan_count
        poll_until(lambda: instance._next_kill_ms - boottime_ms() > 160, "the checks to become less frequent")
        assert processes.scan_count - scans_before < 10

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

        def dies_after(op: Op, until_ms: int) -> bool:
            instance._handle(SupervisorMessage(op, slot.index, slot.serial, value=until_ms))
            instance._check_lease()
            return slot.dying

        assert not dies_after(Op.SLOT_LEASE, future_ms)
        assert not dies_after(Op.LEASE, past_ms)
        assert not dies_after(Op.LEASE, future_ms)
        # The long attempt has finished, and the slot gets another one.
        assert not dies_after(Op.SLOT_LEASE, 0)
        assert dies_after(Op.LEASE, past_ms)


def test_unknown_orphan_is_attributed_to_all_possibly_dead_slots() -> None:
    own_pid = os.getpid()
    slots = [supervisor.SlotProcess(index, index, pid) for index, pid in enumerate((10, 20, 30))]
    slots[0].dying = True
    # The slot process 20 has died, but is not reaped yet. So it is not in the process table.
    supervisor.update_trees(slots, to_kill={10, 21}, table={10: own_pid, 21: own_pid, 30: own_pid})

    slots[1].dying = True
    supervisor.update_trees(slots, to_kill={21}, table={21: own_pid, 30: own_pid})
    assert 21 in slots[1].tree

    slots[2].dying = True
    supervisor.update_trees(slots, to_kill={21, 30}, table={21: own_pid, 30: own_pid})
    assert slots[2].tree == {30}


def test_failed_slot_start_is_retried_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "deleted"))
    with socket.socket() as control:
        instance = supervisor.Supervisor(control, str(tmp_path), mark=1, slots=1, nice=0)
        instance._lock_fd = control.fileno()
        before_ms = boottime_ms()
        instance._start_due_slots()
    assert "cannot start slot 0: [Errno 2]" in capsys.readouterr().err
    assert not instance._slots
    assert instance._start_at_ms[0] > before_ms


@pytest.mark.parametrize("has_group", [True, False])
def test_group_kill_fallback_spares_healthy_slots(tmp_path: Path, has_group: bool) -> None:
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
    assert healthy.returncode == 0


@pytest.mark.ci
async def test_unresponsive_supervisor_is_replaced(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        await harness.run(make_assignment(1))
        client = harness.executor.supervisor
        old_pids = {client.pid, *children(client.pid, process_table())}

        os.kill(client.pid, signal.SIGSTOP)
        while "supervisor is unresponsive" not in caplog.text:
            client.set_lease(boottime_ms() + 600_000)
        await eventually(
            lambda: have_exited(old_pids) and client.pid not in {0, *old_pids}, WAIT_S, "another supervisor"
        )
        report = await harness.run(make_assignment(2))
        assert report.outcome is AttemptOutcome.SUCCEEDED
