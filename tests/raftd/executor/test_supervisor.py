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
from tests.raftd.executor.fakes import Rig, assignment, token
from tests.raftd.executor.process_fixtures import Family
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
        self._said: queue.Queue[dict[str, Any]] = queue.Queue()
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for line in lines:
                self._said.put(json.loads(line))

    def wait_for_event(self, what: str) -> dict[str, Any]:
        """Wait for this event, skipping earlier ones."""
        while (said := self._said.get(timeout=WAIT_S))["what"] != what:
            continue
        return said

    def signal(self, number: signal.Signals) -> None:
        os.kill(self.process.pid, number)

    def descendants(self) -> set[int]:
        """Return the pids of the driver's descendants: guard, supervisor, slots and tasks."""
        return descendants((self.process.pid,), process_table())

    def end(self) -> None:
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
    started: list[Driver] = []
    yield started
    for driver in started:
        driver.reap()


def started(drivers: list[Driver], directory: Path, lease_ms: int, *argv: str) -> Driver:
    driver = Driver(directory, lease_ms, *argv)
    drivers.append(driver)
    driver.supervisor = driver.wait_for_event("ready")["supervisor"]
    return driver


def is_locked(directory: Path) -> bool:
    with (directory / "supervisor.lock").open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        return False


def have_exited(pids: set[int]) -> bool:
    return not pids & process_table().keys()


def test_all_processes_end_if_raftd_is_killed(tmp_path: Path, family: Family, drivers: list[Driver]) -> None:
    driver = started(drivers, tmp_path, 60_000, sys.executable, TREE, str(family.file), "stay")
    assert len(family.read()) == 5
    everything = driver.descendants()
    assert set(family.pids) < everything
    driver.signal(signal.SIGKILL)
    wait_until(lambda: have_exited(everything), WAIT_S, "supervisor, slots and tasks to end")
    wait_until(lambda: not is_locked(tmp_path), WAIT_S, "the lock to be free")


def test_lease_ends_the_attempts_of_a_suspended_raftd(
    tmp_path: Path, family: Family, drivers: list[Driver]
) -> None:
    driver = started(drivers, tmp_path, 5_000, sys.executable, TREE, str(family.file), "stay")
    family.read()
    driver.signal(signal.SIGSTOP)
    wait_until(lambda: not family.alive(), WAIT_S, "the supervisor to kill what runs, without raftd")
    assert driver.supervisor in process_table()
    driver.signal(signal.SIGCONT)
    assert driver.wait_for_event("finished")["outcome"] == "LOST"
    driver.end()


def test_slots_end_with_a_killed_supervisor_which_is_replaced(
    tmp_path: Path, family: Family, drivers: list[Driver]
) -> None:
    driver = started(drivers, tmp_path, 60_000, sys.executable, TREE, str(family.file), "stay")
    family.read()
    before = driver.descendants()
    os.kill(driver.supervisor, signal.SIGKILL)
    wait_until(lambda: have_exited(before), WAIT_S, "everything under the supervisor to end")
    wait_until(lambda: len(driver.descendants()) == 3, WAIT_S, "another guard, supervisor and slot")
    driver.end()


def test_daemons_end_if_raftd_and_supervisor_are_killed_together(
    tmp_path: Path, family: Family, drivers: list[Driver]
) -> None:
    """When a slot notices that the supervisor is dead, it kills the processes of its task, and then exits."""
    driver = started(drivers, tmp_path, 60_000, sys.executable, TREE, str(family.file), "stay")
    family.read()
    everything = driver.descendants()
    driver.signal(signal.SIGSTOP)  # a suspended raftd cannot start another supervisor
    os.kill(driver.supervisor, signal.SIGKILL)
    driver.signal(signal.SIGKILL)
    wait_until(lambda: have_exited(everything), WAIT_S, "everything to end")
    wait_until(lambda: not is_locked(tmp_path), WAIT_S, "the lock to be free")


def test_the_lock_is_held_while_a_slot_lives(tmp_path: Path, drivers: list[Driver]) -> None:
    driver = started(drivers, tmp_path, 60_000)
    (slot,) = children(driver.supervisor, process_table())
    os.kill(slot, signal.SIGSTOP)
    os.kill(driver.supervisor, signal.SIGSTOP)
    assert is_locked(tmp_path)
    send_signal((driver.supervisor, slot), signal.SIGCONT)
    driver.end()
    wait_until(lambda: not is_locked(tmp_path), WAIT_S, "the lock to be free")


def kill_together(*pids: int) -> None:
    """Kill the processes so that none of them can react to the death of another."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        send_signal(pids, number)


def test_guard_kills_all_processes_of_tasks(tmp_path: Path, family: Family, drivers: list[Driver]) -> None:
    """If a user kills all processes named raftd, the guard survives, because it has another name.

    It must then kill all processes of tasks, even daemons that a task has started.
    """
    driver = started(drivers, tmp_path, 60_000, sys.executable, TREE, str(family.file), "stay")
    family.read()
    everything = driver.descendants()
    (guard,) = children(driver.process.pid, process_table())
    assert b"raftd" not in Path(f"/proc/{guard}/cmdline").read_bytes()
    kill_together(driver.process.pid, driver.supervisor, *children(driver.supervisor, process_table()))
    wait_until(lambda: have_exited(everything), WAIT_S, "the tasks' processes and the guard to end")


def test_next_start_kills_the_rest_if_the_guard_was_killed(
    tmp_path: Path, family: Family, drivers: list[Driver]
) -> None:
    """If raftd, the supervisor and the guard are killed, the kernel kills only the program's process group.

    The next start must kill the other processes of the task.
    """
    copy = tmp_path / "copy"
    copy.mkdir()
    other = started(drivers, copy, 60_000)
    driver = started(drivers, tmp_path, 60_000, sys.executable, TREE, str(family.file), "stay")
    program, own_session, in_group, ignorer, daemon = family.read()
    kill_together(driver.process.pid, *driver.descendants() - set(family.pids))
    driver.reap()
    wait_until(lambda: have_exited({program, in_group}), WAIT_S, "the program and its process group to end")
    assert family.alive() == {own_session, ignorer, daemon}, (
        "without these processes, the test checks nothing"
    )
    others = other.descendants()
    again = started(drivers, tmp_path, 60_000)
    assert not family.alive()
    assert others <= process_table().keys(), "processes of another node are not killed"
    for one in (again, other):
        one.end()


def test_suspended_supervisor_does_not_block_the_next_one(tmp_path: Path, drivers: list[Driver]) -> None:
    driver = started(drivers, tmp_path, 60_000)
    os.kill(driver.supervisor, signal.SIGSTOP)
    driver.signal(signal.SIGKILL)
    again = started(drivers, tmp_path, 60_000)
    assert have_exited({driver.supervisor})
    again.end()


async def test_expired_lease_kills_idle_slots(tmp_path: Path) -> None:
    async with Rig(tmp_path, lease_ms=5_000) as rig:
        await rig.run(assignment(1))
        before = children(rig.executor.supervisor.pid, process_table())
        rig.leader.renewing = False
        await eventually(
            lambda: not before & children(rig.executor.supervisor.pid, process_table()),
            WAIT_S,
            "the supervisor to kill the slots",
        )
        rig.leader.renewing = True
        assert (await rig.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED


async def test_disk_failure_while_raising_the_incarnation_stops_the_node(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        await eventually(lambda: rig.executor.attach.attached_to, WAIT_S, "the welcome")
        rig.incarnations.rejection = failure = StorageError("the disk is broken")
        assert rig.leader.stream is not None
        rig.leader.stream.push(IncarnationLost("given up"))
        await eventually(lambda: rig.fatal == [failure], WAIT_S, "the end of the node")


async def test_an_attempt_with_a_longer_lease_is_killed_later(tmp_path: Path) -> None:
    async with Rig(tmp_path, lease_ms=4_000, slots=2) as rig:
        rig.leader.attempt_leases = (AttemptLease(token(1), 8_000),)
        rig.leader.start(assignment(1, "sleep", "1000"), assignment(2, "sleep", "1000", slot=1))
        await eventually(lambda: len(rig.executor.slots.running()) == 2, WAIT_S, "both attempts")
        beats = len(rig.leader.heartbeats)
        await eventually(lambda: len(rig.leader.heartbeats) > beats + 1, WAIT_S, "a renewal for both")
        rig.leader.renewing = False
        assert (await rig.leader.wait_for_end(token(2))).outcome is AttemptOutcome.LOST
        assert [attempt.assignment.token for attempt in rig.executor.slots.running()] == [token(1)]
        assert (await rig.leader.wait_for_end(token(1))).outcome is AttemptOutcome.LOST
        assert rig.executor.attach.incarnation == 1


async def test_running_attempts_crash_with_the_supervisor(tmp_path: Path) -> None:
    async with Rig(tmp_path) as rig:
        rig.leader.start(assignment(1, "sleep", "1000"))
        await wait_until_started(rig, 1)  # an attempt that is still in the queue would begin on the new slot
        os.kill(rig.executor.supervisor.pid, signal.SIGKILL)
        assert (await rig.leader.wait_for_end(token(1))).outcome is AttemptOutcome.CRASHED
        assert (await rig.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED


async def test_shutdown_returns_running_attempts(tmp_path: Path, family: Family) -> None:
    rig = Rig(tmp_path, stop_grace_ms=100)
    async with rig:
        rig.leader.start(
            assignment(1, "shell", sys.executable, TREE, str(family.file), "stay"),
            assignment(2, "sleep", "1"),
        )
        await eventually(family.file.exists, WAIT_S, "the family")
        family.read()
    assert {end.token: end.outcome for end in rig.leader.finished} == {
        token(1): AttemptOutcome.CANCELLED,
        token(2): AttemptOutcome.CANCELLED,
    }
    assert "shutting down" in describe_reason(rig.leader.finished[0].reason)
    assert all(message.leaving for message in rig.leader.received if message.finished), (
        "the executor says that it leaves before it reports the ends"
    )
    assert not family.alive()


async def test_slots_have_the_configured_priority(tmp_path: Path) -> None:
    async with Rig(tmp_path, slot_nice=7) as rig:
        end = await rig.run(assignment(1, "shell", "cat", "/proc/self/stat", "/proc/self/autogroup"))
        assert isinstance(end.result, bytes)
        stat, _, autogroup = end.result.decode().partition("\n")
        assert int(stat.rpartition(")")[2].split()[16]) == os.getpriority(os.PRIO_PROCESS, 0) + 7
        assert "nice 7" in autogroup or not autogroup


async def test_tasks_get_the_original_limit_of_open_files(tmp_path: Path) -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Change the limit, as a node does. An in-process node of an earlier test may already have raised it.
    resource.setrlimit(resource.RLIMIT_NOFILE, (INHERITED_LIMIT - 1, before[1]))
    try:
        async with Rig(tmp_path) as rig:
            end = await rig.run(assignment(1, "shell", "sh", "-c", "ulimit -Sn"))
            assert end.result == b"%d\n" % INHERITED_LIMIT
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


async def test_slot_without_descriptors_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    receive = socket.recv_fds
    lost: list[int] = []

    def receive_fewer(*args: Any) -> tuple[bytes, list[int], int, Any]:
        """Drop some descriptors, as the kernel does if the process has reached its limit of open files."""
        data, fds, flags, address = receive(*args)
        if fds and not lost:
            lost.extend(fds[1:])
            del fds[1:]
            for fd in lost:
                os.close(fd)
        return data, fds, flags, address

    monkeypatch.setattr(supervisor_client, "_RESTART_MAX_S", 0.1)
    monkeypatch.setattr(socket, "recv_fds", receive_fewer)
    async with Rig(tmp_path) as rig:
        assert len(lost) == FDS_COUNT - 1
        assert (await rig.run(assignment(1))).outcome is AttemptOutcome.SUCCEEDED


class FakeProcessTable:
    """A fake process table, because a test cannot create a process that survives SIGKILL."""

    def __init__(self, table: dict[int, int], immortal: int) -> None:
        self.table = table
        self.immortal = {immortal}
        self.looks = 0

    def look(self) -> dict[int, int]:
        self.looks += 1
        return dict(self.table)

    def send(self, pids: list[int], number: signal.Signals) -> set[int]:
        left = {pid: parent for pid, parent in self.table.items() if pid not in set(pids) - self.immortal}
        self.table = {pid: parent if parent in left else os.getpid() for pid, parent in left.items()}
        return set()


def test_process_that_does_not_die_blocks_only_its_own_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    me = os.getpid()
    processes = FakeProcessTable({10: me, 11: 10, 12: 11, 20: me, 21: 20}, immortal=12)
    monkeypatch.setattr(supervisor, "process_table", processes.look)
    monkeypatch.setattr(supervisor, "send_signal", processes.send)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.settimeout(WAIT_S)
        theirs.setblocking(False)
        one = supervisor.Supervisor(theirs, str(tmp_path), 1, 2, 0)
        first, second = one._slots = [supervisor.SlotProcess(0, 1, 10), supervisor.SlotProcess(1, 2, 20)]

        def look_until(done: Callable[[], bool], what: str) -> None:
            def look() -> bool:
                one._kill_dying()
                return done()

            wait_until(look, WAIT_S, what)

        for slot in (first, second):
            one._start_killing(slot, ExitCause.KILLED)
            one._kill_dying()
            slot.status = signal.SIGKILL
        look_until(lambda: one._slots == [first], "only the second process to be forgotten")
        assert decode(ours.recv(MESSAGE_BYTES)).serial == second.serial
        looks = processes.looks
        look_until(lambda: one._next_kill_ms - boottime_ms() > 160, "the checks to become less frequent")
        assert processes.looks - looks < 10
        processes.immortal.clear()
        look_until(lambda: not one._slots, "the first process to be forgotten")
        assert decode(ours.recv(MESSAGE_BYTES)).serial == first.serial


def test_a_slot_that_has_outlived_a_lease_is_protected_by_the_next_one(tmp_path: Path) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        one = supervisor.Supervisor(theirs, str(tmp_path), 1, 1, 0)
        slot = supervisor.SlotProcess(0, 1, 10)
        one._slots = [slot]
        past_ms, future_ms = 1, boottime_ms() + 3_600_000

        def dies_after(op: Op, until_ms: int) -> bool:
            one._handle(SupervisorMessage(op, slot.index, slot.serial, value=until_ms))
            one._check_lease()
            return slot.dying

        assert not dies_after(Op.SLOT_LEASE, future_ms)
        assert not dies_after(Op.LEASE, past_ms)
        assert not dies_after(Op.LEASE, future_ms)
        # The long attempt has ended, and the slot gets another one.
        assert not dies_after(Op.SLOT_LEASE, 0)
        assert dies_after(Op.LEASE, past_ms)


def test_unknown_orphan_belongs_to_all_slots_that_may_have_died() -> None:
    me = os.getpid()
    slots = [supervisor.SlotProcess(index, index, pid) for index, pid in enumerate((10, 20, 30))]
    slots[0].dying = True
    # The slot process 20 has died, but is not reaped yet. So it is not in the process table.
    supervisor.update_trees(slots, {10, 21}, {10: me, 21: me, 30: me})
    slots[1].dying = True
    supervisor.update_trees(slots, {21}, {21: me, 30: me})
    assert 21 in slots[1].tree
    slots[2].dying = True
    supervisor.update_trees(slots, {21, 30}, {21: me, 30: me})
    assert slots[2].tree == {30}


def test_a_slot_that_cannot_start_is_tried_again_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "deleted"))
    with socket.socket() as control:
        one = supervisor.Supervisor(control, str(tmp_path), 1, 1, 0)
        one._lock_fd = control.fileno()
        before_ms = boottime_ms()
        one._start_due_slots()
    assert "cannot start slot 0: [Errno 2]" in capsys.readouterr().err
    assert not one._slots
    assert one._start_at_ms[0] > before_ms


@pytest.mark.parametrize("has_group", [True, False])
def test_without_a_process_table_only_dying_slots_are_killed(tmp_path: Path, has_group: bool) -> None:
    with (
        socket.socket() as control,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=has_group) as dying,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as healthy,
    ):
        one = supervisor.Supervisor(control, str(tmp_path), 1, 2, 0)
        one._slots = [supervisor.SlotProcess(0, 1, dying.pid), supervisor.SlotProcess(1, 2, healthy.pid)]
        one._slots[0].dying = True
        one._kill_groups()
    assert (dying.returncode, healthy.returncode) == (-signal.SIGKILL, 0)


@pytest.mark.ci
async def test_a_supervisor_that_reads_no_records_is_replaced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Rig(tmp_path) as rig:
        await rig.run(assignment(1))
        client = rig.executor.supervisor
        old = {client.pid, *children(client.pid, process_table())}
        os.kill(client.pid, signal.SIGSTOP)
        while "supervisor is unresponsive" not in caplog.text:
            client.set_lease(boottime_ms() + 600_000)
        await eventually(
            lambda: have_exited(old) and client.pid not in {0, *old}, WAIT_S, "another supervisor"
        )
        assert (await rig.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED
