"""The supervisor: a small, separate process that spawns the slots and enforces the lease.

raftd starts it with ``installation.module_command``, and the two exchange fixed-size messages over a socket pair.
It must start in milliseconds, stay small, and keep working when everything else has failed, so it has no third-party
imports.

It guarantees that **nothing it spawned outlives the lease or raftd.** At the deadline, or when raftd's socket closes,
it kills every slot's process tree. A slot whose attempt has a longer lease gets a later deadline. Idle slots are killed
too, which closes a race: raftd can be suspended between checking its lease and sending an attempt. By the time it
resumes, the slot is dead and the attempt cannot start.

The supervisor and its slots share a file lock, held as long as any of them is alive. The next supervisor for the data
directory acquires the lock and kills any leftover processes before it reports ready. Only then does raftd register with
the leader.

The supervisor's parent is the *guard*, which kills all descendants if the supervisor dies. The guard has its own
process name, command line and session, so it survives when all raftd processes are killed by name. As a subreaper, it
also catches daemonized processes. If the guard is killed as well, the kernel kills the task programs (see
``raftd.slot.program.programs``), and the next supervisor finds the remaining processes by their mark (see
``killing.mark_process``).
"""

from __future__ import annotations

import fcntl
import os
import resource
import select
import signal
import socket
import struct
import sys
from collections import defaultdict, deque
from enum import IntEnum
from typing import NoReturn

from raftd.base import installation
from raftd.base.backoff import ExponentialBackoff
from raftd.slot.system import conventions, killing, lease_clock, proc_table, syscalls
from raftd.slot.system.conventions import HASH_SEED, LOCK_FD, QUEUE_FD, SOCKET_FD
from raftd.slot.system.killing import kill_descendants, kill_marked, send_signal
from raftd.slot.system.proc_table import ProcessTable, children, process_table

_LAYOUT = struct.Struct("!BBHIIxxxxq")

MESSAGE_BYTES = _LAYOUT.size

FDS_COUNT = 5
"""The number of file descriptors passed with ``SPAWNED``, in ``supervisor_client.SlotPipes`` field order."""

_QUEUE_TYPE = socket.SOCK_SEQPACKET if syscalls.LINUX else socket.SOCK_DGRAM  # macOS has no SOCK_SEQPACKET

GUARD_NAME = "slot-guard"
LOCK_FILE = "supervisor.lock"

_FIRST_FREE_FD = 10
_KILL_INTERVAL_MS = 10
_KILL_INTERVAL_MAX_MS = 1_000
"""The maximum backoff between SIGKILLs for a process that will not die, such as one blocked on disk I/O."""
_LOCK_POLL_MS = 20
_LOCK_TIMEOUT_MS = 1_000
"""How long to wait for the lock before killing the previous supervisor, which normally exits within milliseconds."""
_LEASE_POLL_MS = 100
"""The maximum interval between lease checks. Needed because poll() timeouts do not advance during system suspend."""
_MAX_UNRECEIVED = 8
"""Spawning pauses at this many unacknowledged ``SPAWNED`` messages.

Their descriptors count against this process's open file limit, on Linux even inside the socket (ETOOMANYREFS).
"""
_MIN_UPTIME_MS = 2_000
_RESPAWN_INITIAL_MS = 100
_RESPAWN_MAX_MS = 5_000


class Op(IntEnum):
    """Message opcodes. raftd sends ``LEASE`` through ``RECEIVED``; the supervisor sends the rest."""

    LEASE = 1
    """Kill all slots when ``lease_clock.boottime_ms`` reaches ``value``, or immediately if it already has."""
    TERM = 2
    """Send ``conventions.STOP_SIGNAL`` to a slot process."""
    KILL = 3
    """Kill a slot's process tree and respawn the slot."""
    QUIT = 4
    """Kill all slots and exit."""
    ADD = 5
    """Spawn a process for an added slot, unless it has one."""
    REMOVE = 6
    """Kill an added slot's process without respawning it."""
    SLOT_LEASE = 7
    """Exempt a slot process from ``LEASE`` until ``value``. Replaces any previous exemption."""
    RECEIVED = 8
    """The descriptors of ``SPAWNED`` have arrived."""
    READY = 16
    """All leftover processes are gone, and the supervisor is ready to spawn slots."""
    SPAWNED = 17
    """A slot process was spawned."""
    EXITED = 18
    """A slot's process tree is gone. ``value`` is the slot process's wait status."""


class ExitCause(IntEnum):
    """Why a slot process exited."""

    EXITED = 0
    """It exited on its own, or was killed by something other than the supervisor."""
    KILLED = 1
    """raftd sent ``KILL``."""
    EXPIRED = 2
    """The lease expired."""
    CLOSED = 3
    """The supervisor is shutting down."""


class SupervisorMessage:
    """One message between raftd and the supervisor.

    Not a dataclass, because importing ``dataclasses`` would account for a quarter of the supervisor's memory and half
    its startup time.

    Attributes:
        slot: the slot index.
        serial: identifies a slot process; unique within one supervisor's lifetime.
    """

    __slots__ = ("cause", "op", "pid", "serial", "slot", "value")

    def __init__(
        self,
        op: Op,
        slot: int = 0,
        serial: int = 0,
        pid: int = 0,
        value: int = 0,
        cause: ExitCause = ExitCause.EXITED,
    ) -> None:
        self.op = op
        self.slot = slot
        self.serial = serial
        self.pid = pid
        self.value = value
        self.cause = cause

    def encode(self) -> bytes:
        """Serialize to exactly ``MESSAGE_BYTES`` bytes."""
        return _LAYOUT.pack(self.op, self.cause, self.slot, self.serial, self.pid, self.value)


def decode(data: bytes) -> SupervisorMessage:
    """Deserialize a message. Invalid input indicates a bug and raises."""
    op, cause, slot, serial, pid, value = _LAYOUT.unpack(data)
    return SupervisorMessage(Op(op), slot, serial, pid, value, ExitCause(cause))


class SlotProcess:
    """One slot process, tracked from spawn until its whole process tree is gone.

    Attributes:
        status: the wait status, once reaped.
        lease_ms: the deadline from ``SLOT_LEASE``; 0 if none.
        lease_expired: whether the node lease expired during this process's lifetime and has not been renewed.
        dying: whether the process tree is being killed.
        tree: the pids attributed to this slot at the last process table scan.
    """

    __slots__ = (
        "cause",
        "dying",
        "index",
        "lease_expired",
        "lease_ms",
        "pid",
        "serial",
        "spawned_at_ms",
        "status",
        "tree",
    )

    def __init__(self, index: int, serial: int, pid: int) -> None:
        self.index = index
        self.serial = serial
        self.pid = pid
        self.spawned_at_ms = lease_clock.boottime_ms()
        self.status: int | None = None
        self.lease_ms = 0
        self.lease_expired = False
        self.dying = False
        self.cause = ExitCause.EXITED
        self.tree = {pid}


class Supervisor:
    """The single-threaded event loop. Every wait has a timeout.

    Args:
        control: the socket to raftd.
        directory: the node's data directory.
        mark: identifies this data directory's processes (see ``killing.mark_process``).
        slots: the number of slots.
        nice: the niceness for slot processes.
    """

    def __init__(self, control: socket.socket, directory: str, mark: int, slots: int, nice: int) -> None:
        self._control = control
        self._work_dir = os.path.join(directory, "work")
        self._lock_path = os.path.join(directory, LOCK_FILE)
        self._lock_fd = -1
        self._mark = mark
        self._nice = nice
        self._base_count = slots
        self._deadline_ms: int | None = None
        self._closing = False
        self._serial = 0
        self._slots: list[SlotProcess] = []
        self._start_at_ms = dict.fromkeys(range(slots), 0)  # scheduled spawn time by slot index
        self._start_backoffs: defaultdict[int, ExponentialBackoff[int]] = defaultdict(
            lambda: ExponentialBackoff(_RESPAWN_INITIAL_MS, _RESPAWN_MAX_MS)
        )
        self._desired_slots = set(range(slots))  # slots that should have a process
        self._next_kill_ms = 0  # next _kill_dying round, while any slot is dying
        self._kill_backoff = ExponentialBackoff(_KILL_INTERVAL_MS, _KILL_INTERVAL_MAX_MS)
        self._survivors: set[int] = set()  # pids signalled in the last _kill_dying round
        self._inbox = b""
        self._outbox: deque[tuple[bytes, tuple[int, ...]]] = deque()
        self._fds_in_flight: dict[int, tuple[int, int]] = {}  # by serial, until RECEIVED
        self._wake_fd = -1
        self._poll = select.poll()

    def run(self) -> None:
        """Run until raftd closes the socket or sends ``QUIT``, and all slot processes have exited."""
        self._install_signal_handlers()
        self._control.setblocking(False)
        self._poll.register(self._control, select.POLLIN)
        if self._acquire_lock():
            self._clear_leftovers()
            self._send(SupervisorMessage(Op.READY, pid=os.getpid()))
        while not self._closing or self._slots:
            self._start_due_slot()
            self._wait(self._timeout_ms())
            self._receive()
            self._reap()
            self._check_lease()
            self._kill_dying()

    # --- polling ----------------------------------------------------------------------------------------------------

    def _install_signal_handlers(self) -> None:
        reader, writer = os.pipe()
        for fd in (reader, writer):
            os.set_blocking(fd, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        # System shutdown sends SIGTERM to every process. Ignore it, and let raftd stop the attempts and close the
        # socket. Use no-op handlers because slots would inherit SIG_IGN.
        for signum in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(signum, lambda *_: None)
        self._wake_fd = reader
        self._poll.register(reader, select.POLLIN)

    def _timeout_ms(self) -> int:
        now = lease_clock.boottime_ms()
        timeouts_ms = [60_000]
        if any(slot.dying for slot in self._slots):
            timeouts_ms.append(self._next_kill_ms - now)
        if self._deadline_ms is not None:
            timeouts_ms.append(min(self._deadline_ms - now, _LEASE_POLL_MS))
        lease_expired = [slot for slot in self._slots if slot.lease_expired and not slot.dying]
        timeouts_ms.extend(min(slot.lease_ms - now, _LEASE_POLL_MS) for slot in lease_expired)
        if len(self._fds_in_flight) < _MAX_UNRECEIVED:
            timeouts_ms.extend(due_ms - now for due_ms in self._start_at_ms.values())
        return max(0, min(timeouts_ms))

    def _wait(self, timeout_ms: int) -> None:
        if not self._closing:
            events = select.POLLIN | (select.POLLOUT if self._outbox else 0)
            self._poll.modify(self._control, events)
        for fd, event in self._poll.poll(timeout_ms):
            if fd == self._wake_fd:
                os.read(fd, 4096)
            elif event & select.POLLOUT:
                self._flush()

    # --- raftd ------------------------------------------------------------------------------------------------------

    def _receive(self) -> None:
        while not self._closing:
            try:
                data = self._control.recv(MESSAGE_BYTES - len(self._inbox))
            except BlockingIOError:
                return
            except ConnectionError:
                data = b""
            if not data:
                self._close()
                return
            self._inbox += data
            if len(self._inbox) == MESSAGE_BYTES:
                message = decode(self._inbox)
                self._inbox = b""
                self._handle(message)

    def _handle(self, message: SupervisorMessage) -> None:
        if message.op is Op.LEASE:
            self._deadline_ms = message.value
            for slot in self._slots:
                slot.lease_expired = False
        elif message.op is Op.QUIT:
            self._close()
        elif message.op is Op.RECEIVED:
            for fd in self._fds_in_flight.pop(message.serial):
                os.close(fd)
        elif message.op is Op.ADD:
            self._desired_slots.add(message.slot)
            if all(slot.index != message.slot for slot in self._slots):
                self._start_at_ms.setdefault(message.slot, 0)
        elif message.op is Op.REMOVE:
            self._desired_slots.discard(message.slot)
            self._start_at_ms.pop(message.slot, None)
            for slot in self._slots:
                if slot.index == message.slot:
                    self._start_killing(slot, ExitCause.KILLED)
        else:
            self._handle_for_process(message)

    def _handle_for_process(self, message: SupervisorMessage) -> None:
        for slot in self._slots:
            if slot.serial == message.serial and slot.status is None:
                if message.op is Op.TERM:
                    send_signal((slot.pid,), conventions.STOP_SIGNAL)
                elif message.op is Op.KILL:
                    self._start_killing(slot, ExitCause.KILLED)
                elif message.op is Op.SLOT_LEASE:
                    slot.lease_ms = message.value

    def _send(self, message: SupervisorMessage, fds: tuple[int, ...] = ()) -> None:
        # Never block: a suspended raftd must not stall this loop.
        self._outbox.append((message.encode(), fds))
        self._flush()

    def _flush(self) -> None:
        while self._outbox:
            data, fds = self._outbox[0]
            try:
                sent = socket.send_fds(self._control, [data], list(fds)) if fds else self._control.send(data)
            except BlockingIOError:
                return
            except OSError:  # raftd has exited; the next read handles that
                sent = len(data)
            for fd in fds:
                os.close(fd)
            if sent < len(data):
                self._outbox[0] = (data[sent:], ())
            else:
                self._outbox.popleft()

    def _close(self) -> None:
        self._closing = True
        self._start_at_ms.clear()
        self._poll.unregister(self._control)
        for slot in self._slots:
            self._start_killing(slot, ExitCause.CLOSED)

    # --- locking and leftover processes -----------------------------------------------------------------------------

    def _acquire_lock(self) -> bool:
        """Wait for the lock. Return False if raftd exits first."""
        self._lock_fd = os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        deadline = lease_clock.boottime_ms() + _LOCK_TIMEOUT_MS
        while not self._closing:
            try:
                fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return True
            except BlockingIOError:
                if lease_clock.boottime_ms() >= deadline:
                    self._kill_leftovers()
            self._wait(_LOCK_POLL_MS)
            self._receive()
        return False

    def _clear_leftovers(self) -> None:
        """Kill all processes left over from a previous supervisor and wait for them to exit."""
        while self._kill_leftovers():
            self._wait(_KILL_INTERVAL_MS)
            self._receive()

    def _kill_leftovers(self) -> set[int]:
        return kill_marked(self._mark, exclude=(os.getpid(), os.getppid()))  # this process and its guard

    # --- slots ------------------------------------------------------------------------------------------------------

    def _start_due_slot(self) -> None:
        """Spawn at most one slot. Spawning hundreds takes seconds, during which leases must still be enforced."""
        now = lease_clock.boottime_ms()
        index = next((index for index, due_ms in self._start_at_ms.items() if due_ms <= now), None)
        if index is not None and len(self._fds_in_flight) < _MAX_UNRECEIVED:
            del self._start_at_ms[index]
            self._spawn(index)

    def _spawn(self, index: int) -> None:
        self._serial += 1
        parent_fd, child_fd = (sock.detach() for sock in socket.socketpair())
        queue_writer, queue_reader = (
            sock.detach() for sock in socket.socketpair(socket.AF_UNIX, _QUEUE_TYPE)
        )
        out_reader, out_writer = os.pipe()
        err_reader, err_writer = os.pipe()
        raftd_fds = (parent_fd, out_reader, err_reader, queue_writer, queue_reader)
        try:
            pid = os.posix_spawn(
                sys.executable,
                self._slot_command(index),
                {**os.environ, "PYTHONHASHSEED": HASH_SEED},
                file_actions=[
                    (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                    (os.POSIX_SPAWN_DUP2, out_writer, 1),
                    (os.POSIX_SPAWN_DUP2, err_writer, 2),
                    (os.POSIX_SPAWN_DUP2, child_fd, SOCKET_FD),
                    (os.POSIX_SPAWN_DUP2, self._lock_fd, LOCK_FD),
                    (os.POSIX_SPAWN_DUP2, queue_reader, QUEUE_FD),
                ],
            )
        except OSError as error:
            print(f"raftd supervisor: cannot start slot {index}: {error}", file=sys.stderr, flush=True)
            for fd in raftd_fds:
                os.close(fd)
            self._schedule_respawn(index)
        else:
            self._slots.append(SlotProcess(index, self._serial, pid))
            # macOS may garbage-collect a socket that exists only in a message.
            self._fds_in_flight[self._serial] = os.dup(parent_fd), os.dup(queue_writer)
            self._send(SupervisorMessage(Op.SPAWNED, index, self._serial, pid), raftd_fds)
        finally:
            for fd in (child_fd, out_writer, err_writer):
                os.close(fd)

    def _slot_command(self, index: int) -> list[str]:
        is_added, with_suspend = index >= self._base_count, lease_clock.includes_suspend()
        int_args = (self._serial, self._nice, os.getpid(), int(is_added), int(with_suspend))
        seed = os.environ.get("PYTHONHASHSEED", "")
        return [
            *installation.module_command(conventions.SLOT_MODULE),
            *map(str, int_args),
            seed,
            self._work_dir,
        ]

    def _schedule_respawn(self, index: int) -> None:
        if not self._closing:
            self._start_at_ms[index] = lease_clock.boottime_ms() + self._start_backoffs[index].next_delay()

    def _start_killing(self, slot: SlotProcess, cause: ExitCause) -> None:
        if not slot.dying:
            slot.dying = True
            slot.cause = cause
            self._next_kill_ms = 0

    def _reap(self) -> bool:
        """Reap all exited children, and return whether there were any."""
        has_reaped = False
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return has_reaped
            if pid == 0:
                return has_reaped
            has_reaped = True
            self._next_kill_ms = 0
            for slot in self._slots:
                if slot.pid == pid and slot.status is None:
                    slot.status = status
                    self._start_killing(slot, ExitCause.EXITED)

    def _check_lease(self) -> None:
        now = lease_clock.boottime_ms()
        if self._deadline_ms is not None and now >= self._deadline_ms:
            self._deadline_ms = None
            for slot in self._slots:
                slot.lease_expired = True
        for slot in self._slots:
            if slot.lease_expired and now >= slot.lease_ms:
                self._start_killing(slot, ExitCause.EXPIRED)

    def _kill_dying(self) -> None:
        """Send SIGKILL to the process trees of all dying slots, and report the slots whose trees are gone."""
        dying = [slot for slot in self._slots if slot.dying]
        if not dying or lease_clock.boottime_ms() < self._next_kill_ms:
            return
        # A dying slot's orphans are reparented to this process, so kill every child that is not a healthy slot. Healthy
        # slots are subreapers and keep their own orphans.
        healthy_pids = {slot.pid for slot in self._slots if not slot.dying}
        if syscalls.LINUX:
            # Signal first: the scan allocates memory, so it stalls in a cgroup that exceeds memory.high. The kernel
            # kills a dead slot's program and interpreters (``fds.kill_group_on_hangup``), and we adopt the rest.
            self._kill_groups()
            # If the tasks starve the node of CPU time, both a slot's exit and the scan take seconds.
            for _ in range(2):  # the second pass finds the processes that were orphaned during the first
                _kill_trees(proc_table.main_thread_children(os.getpid()) - healthy_pids)
        table = process_table()
        roots = children(os.getpid(), table) - healthy_pids
        if not syscalls.LINUX:  # the table lists a dead slot's orphans under that slot
            dead_pids = {slot.pid for slot in dying} - table.keys()
            roots |= {pid for pid, parent in table.items() if parent in dead_pids}
        # Kill parents first, or a slot could report its child's death as a task crash.
        kill_order = [*roots, *proc_table.descendants_in_order(roots, table)]
        to_kill = set(kill_order)
        # A slot leads a session, which identifies most of its orphans.
        sessions = {pid: proc_table.get_session(pid) for pid in roots}
        for slot in dying:
            slot.tree |= {pid for pid in roots if sessions[pid] == slot.pid}
        update_trees(self._slots, to_kill, table)
        survivors = to_kill - send_signal(kill_order, signal.SIGKILL)
        if not syscalls.LINUX:  # without subreapers, an earlier signal would hide the orphans from the scan
            self._kill_groups()
        if survivors != self._survivors:
            self._kill_backoff.reset()
        self._survivors = survivors
        self._next_kill_ms = lease_clock.boottime_ms() + self._kill_backoff.next_delay()
        if self._reap():
            return  # scan again: a process that exited during the scan may have hidden its children from it
        for slot in dying:
            if slot.status is not None and not slot.tree & survivors:
                self._slots.remove(slot)
                self._report_exit(slot)

    def _kill_groups(self) -> None:
        for slot in self._slots:
            if slot.dying and slot.status is None:
                send_signal((-slot.pid, slot.pid), signal.SIGKILL)  # a new slot has no group yet

    def _report_exit(self, slot: SlotProcess) -> None:
        self._send(
            SupervisorMessage(Op.EXITED, slot.index, slot.serial, slot.pid, slot.status or 0, slot.cause)
        )
        if self._closing or slot.index not in self._desired_slots:
            return
        # An early exit with a nonzero status is a startup failure, so back off.
        failed_early = slot.status != 0 and lease_clock.boottime_ms() - slot.spawned_at_ms < _MIN_UPTIME_MS
        if slot.cause is ExitCause.EXITED and failed_early:
            self._schedule_respawn(slot.index)
        else:
            self._start_backoffs[slot.index].reset()
            self._start_at_ms[slot.index] = 0


def _kill_trees(roots: set[int]) -> None:
    """Kill these processes and the descendants that can be found without a scan, with their groups, parents first."""
    pending = list(roots)
    while pending:
        pid = pending.pop()
        pending += proc_table.main_thread_children(pid)
        send_signal((-pid, pid), signal.SIGKILL)


def update_trees(slots: list[SlotProcess], to_kill: set[int], table: ProcessTable) -> None:
    """Attribute the processes in ``to_kill`` to slots. A dying slot is respawned once its whole ``tree`` is dead.

    A process once seen under a slot stays with that slot after it is orphaned, so an unkillable process blocks only
    that slot. An unknown orphan could belong to any dying slot, or to one that has died but is not yet reaped, so it is
    added to every tree.
    """
    dying = [slot for slot in slots if slot.dying]
    children_of = defaultdict[int, list[int]](list)  # shared, because a whole wide node can be dying
    for pid, parent in table.items():
        children_of[parent].append(pid)
    for slot in dying:
        pending, slot.tree = list(slot.tree & to_kill), set()
        while pending:
            if (pid := pending.pop()) not in slot.tree:
                slot.tree.add(pid)
                pending += children_of[pid]
    orphans = to_kill.difference(*(slot.tree for slot in dying))
    for slot in slots:
        slot.tree = (slot.tree if slot.dying else {slot.pid}) | orphans


def fork_guard(control_fd: int) -> None:
    """Fork. The child returns as the supervisor; the parent becomes the guard and never returns.

    The kernel kills the supervisor when the guard dies, so raftd always restarts both together.

    Args:
        control_fd: the socket to raftd. Only the child keeps it open, so raftd sees EOF when the supervisor dies.
    """
    guard_pid = os.getpid()
    child_pid = os.fork()
    if child_pid:
        os.close(control_fd)
        _run_guard(child_pid)
    os.setsid()
    syscalls.die_with_parent(signal.SIGKILL)
    if os.getppid() != guard_pid:
        os._exit(1)


def _run_guard(supervisor_pid: int) -> NoReturn:
    # System shutdown sends SIGTERM to every process. If the guard exited, the kernel would kill the supervisor while
    # raftd is still stopping attempts.
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    syscalls.set_process_title(GUARD_NAME)
    syscalls.become_subreaper()
    while os.waitpid(-1, 0)[0] != supervisor_pid:
        continue
    kill_descendants()
    os._exit(0)


def main(arguments: list[str]) -> int:
    """Run the supervisor. Arguments: ``CONTROL_FD DATA_DIR MARK SLOTS NICE OPEN_FILES WITH_SUSPEND``."""
    control_fd, directory, mark, slots, nice, open_files, with_suspend = arguments
    if not int(with_suspend):
        lease_clock.exclude_suspend()
    # An ignored SIGCHLD is inherited. It would make the kernel reap children automatically, and the guard could not
    # wait for the supervisor.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    # raftd raised its open file limit; restore the original for tasks.
    resource.setrlimit(
        resource.RLIMIT_NOFILE, (int(open_files), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    )
    try:
        killing.mark_process(int(mark))
    except ValueError:
        print(
            "raftd supervisor: cannot mark task processes under a hard RLIMIT_RTTIME. If raftd and its "
            f"{GUARD_NAME} are killed together, they may survive, even across a restart. Remove the limit "
            "(systemd: LimitRTTIME=infinity)",
            file=sys.stderr,
            flush=True,
        )
    if syscalls.LINUX:  # the guard relies on subreapers, which are Linux-only
        fork_guard(int(control_fd))
    control = socket.socket(fileno=fcntl.fcntl(int(control_fd), fcntl.F_DUPFD_CLOEXEC, _FIRST_FREE_FD))
    os.close(int(control_fd))
    # ``_spawn`` duplicates descriptors onto SOCKET_FD through QUEUE_FD one by one, which could clobber a source that is
    # still needed. Fill the low numbers with /dev/null so that all sources are allocated above them.
    while (fd := os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)) < _FIRST_FREE_FD:
        continue
    os.close(fd)
    syscalls.become_subreaper()
    Supervisor(control, directory, int(mark), int(slots), int(nice)).run()
    return 0
