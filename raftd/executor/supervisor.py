"""The supervisor: a small process outside raftd that starts the slots and enforces the lease.

raftd starts it as ``python -m raftd.executor.supervisor``. It must start in milliseconds, stay small, and work when
everything else has failed, so it imports no library. It guarantees that **nothing that it started runs after the lease
has ended, or without raftd.** At the deadline, or when raftd's socket closes, it kills every slot with its whole
process tree. A slot whose attempt has a longer lease has a later deadline. It kills idle slots too, because of a race:
raftd can be paused after it has checked its lease and before it writes an attempt to a slot. When raftd continues, this
slot is dead, so the attempt does not start.

The supervisor and its slots hold a lock while any of them lives. The next supervisor of the same data directory takes
the lock and kills what an earlier one has left. Only then does it report that it is ready, and only then does raftd
register with the leader.

The parent of the supervisor is the guard. If the supervisor is killed, the guard kills everything that was below it.
The guard's name, command line and session differ from raftd's. So it survives a kill of all processes called raftd.
Orphans become its children, so it finds daemons as well. If the guard is killed, too, the kernel kills the programs
that run as tasks (see ``programs``). The next supervisor kills all other processes of tasks, which it finds by a
mark (see ``kernel.mark_process``).

raftd and its supervisor exchange records of a fixed size on a socket pair.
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

from raftd.base.backoff import ExponentialBackoff
from raftd.slot import syscalls
from raftd.slot.syscalls import (
    HASH_SEED,
    LOCK_FD,
    QUEUE_FD,
    SOCKET_FD,
    ProcessTable,
    children,
    descendants,
    kill_descendants,
    kill_marked,
    process_table,
    send_signal,
)

_LAYOUT = struct.Struct("!BBHIIxxxxq")

MESSAGE_BYTES = _LAYOUT.size

FDS_COUNT = 5
"""The number of descriptors in a ``SPAWNED`` record. They have the order of ``supervisor_client.SlotPipes``."""

_QUEUE_TYPE = socket.SOCK_SEQPACKET if syscalls.LINUX else socket.SOCK_DGRAM  # macOS has no SOCK_SEQPACKET

GUARD_NAME = "slot-guard"

_FIRST_FREE_FD = 10
_KILL_INTERVAL_MS = 10
_KILL_INTERVAL_MAX_MS = 1_000
"""The longest pause between two kills of a process that does not die, for example because it waits for a disk."""
_LOCK_POLL_MS = 20
_LOCK_TIMEOUT_MS = 1_000
"""After waiting this long for the lock, kill the earlier supervisor. Normally it ends within milliseconds."""
_LEASE_POLL_MS = 100
"""Check the lease at least this often, because poll() does not count time in which the machine is suspended."""
_MIN_UPTIME_MS = 2_000
_RESPAWN_INITIAL_MS = 100
_RESPAWN_MAX_MS = 5_000


class Op(IntEnum):
    """The kind of a record. raftd sends the kinds from ``LEASE`` to ``SLOT_LEASE``; the supervisor sends the others."""

    LEASE = 1
    """Kill all slots when ``kernel.boottime_ms`` reaches ``value``. If this time has passed, kill them at once."""
    TERM = 2
    """Send SIGTERM to this slot process. Its signal handler then reads raftd's request to stop the attempt."""
    KILL = 3
    """Kill this slot's process tree and start a new process for the slot."""
    QUIT = 4
    """Kill all slots and exit."""
    ADD = 5
    """Start a process for this additional slot, unless it has one."""
    REMOVE = 6
    """Kill the process of this additional slot, and do not replace it."""
    SLOT_LEASE = 7
    """Do not kill this slot process before ``value`` because of ``LEASE``. The last record for a process counts."""
    READY = 16
    """The supervisor is ready to start slots, and no process of an earlier supervisor is left."""
    SPAWNED = 17
    """A slot process was started."""
    EXITED = 18
    """A slot's process tree is gone; ``value`` is the wait status of the slot process."""


class ExitCause(IntEnum):
    """Why a slot process ended."""

    EXITED = 0
    """The process exited by itself, or something other than the supervisor killed it."""
    KILLED = 1
    """raftd sent ``KILL``."""
    EXPIRED = 2
    """The lease expired."""
    CLOSED = 3
    """The supervisor shuts down."""


class SupervisorMessage:
    """One message between raftd and the supervisor.

    This is not a dataclass: importing ``dataclasses`` would take a quarter of the supervisor's memory and half of its
    start time.

    Attributes:
        slot: the index of the slot.
        serial: the number of the slot process; each process that this supervisor starts gets a new number.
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
        """Return the record as ``MESSAGE_BYTES`` bytes."""
        return _LAYOUT.pack(self.op, self.cause, self.slot, self.serial, self.pid, self.value)


def decode(data: bytes) -> SupervisorMessage:
    """Parse the bytes of ``SupervisorMessage.encode``. An invalid record is a bug and raises."""
    op, cause, slot, serial, pid, value = _LAYOUT.unpack(data)
    return SupervisorMessage(Op(op), slot, serial, pid, value, ExitCause(cause))


class SlotProcess:
    """One slot process, from its start until its process tree is gone.

    Attributes:
        status: the wait status, once the process has ended.
        lease_ms: until when it may run although the lease of the node has ended; 0 if it may not.
        outlived: whether the lease of the node has ended since the process was started, and was not renewed.
        dying: whether its process tree is being killed.
        tree: the processes that belonged to this slot process when the process table was last read.
    """

    __slots__ = (
        "cause",
        "dying",
        "index",
        "lease_ms",
        "outlived",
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
        self.spawned_at_ms = syscalls.boottime_ms()
        self.status: int | None = None
        self.lease_ms = 0
        self.outlived = False
        self.dying = False
        self.cause = ExitCause.EXITED
        self.tree = {pid}


class Supervisor:
    """The main loop. It has one thread, and every wait has a timeout.

    Args:
        control: the socket to raftd.
        directory: the node's data directory.
        mark: the mark of all processes of this data directory (see ``kernel.mark_process``).
        slots: the number of slots.
        nice: the niceness of the slots.
    """

    def __init__(self, control: socket.socket, directory: str, mark: int, slots: int, nice: int) -> None:
        self._control = control
        self._work_dir = os.path.join(directory, "work")
        self._lock_path = os.path.join(directory, "supervisor.lock")
        self._lock_fd = -1
        self._mark = mark
        self._nice = nice
        self._base_count = slots
        self._deadline_ms: int | None = None
        self._closing = False
        self._serial = 0
        self._slots: list[SlotProcess] = []
        self._start_at_ms = dict.fromkeys(range(slots), 0)  # by slot: when to start its process
        self._start_backoffs: defaultdict[int, ExponentialBackoff[int]] = defaultdict(
            lambda: ExponentialBackoff(_RESPAWN_INITIAL_MS, _RESPAWN_MAX_MS)
        )
        self._desired = set(range(slots))  # the slots that must have a process
        self._next_kill_ms = 0  # while a slot is dying: when to call _kill_dying next
        self._kill_backoff = ExponentialBackoff(_KILL_INTERVAL_MS, _KILL_INTERVAL_MAX_MS)
        self._survivors: set[int] = set()  # the processes to which _kill_dying last sent SIGKILL
        self._inbox = b""
        self._outbox: deque[tuple[bytes, tuple[int, ...]]] = deque()
        self._wake_fd = -1
        self._poll = select.poll()

    def run(self) -> None:
        """Run until raftd has closed the socket or sent ``QUIT``, and no slot process is left."""
        self._catch_signals()
        self._control.setblocking(False)
        self._poll.register(self._control, select.POLLIN)
        if self._acquire_lock():
            self._clear_leftovers()
            self._report(SupervisorMessage(Op.READY, pid=os.getpid()))
        while not self._closing or self._slots:
            self._start_due_slots()
            self._wait(self._timeout_ms())
            self._receive()
            self._reap()
            self._check_lease()
            self._kill_dying()

    # --- waiting ----------------------------------------------------------------------------------------------------

    def _catch_signals(self) -> None:
        reader, writer = os.pipe()
        for fd in (reader, writer):
            os.set_blocking(fd, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        # When the machine shuts down, all processes get SIGTERM. raftd then stops the attempts and closes the socket,
        # so the supervisor ignores the signal. It uses handlers and not SIG_IGN, because slots would inherit SIG_IGN.
        for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, lambda *_: None)
        self._wake_fd = reader
        self._poll.register(reader, select.POLLIN)

    def _timeout_ms(self) -> int:
        now = syscalls.boottime_ms()
        bounds = [60_000]
        if any(slot.dying for slot in self._slots):
            bounds.append(self._next_kill_ms - now)
        if self._deadline_ms is not None:
            bounds.append(min(self._deadline_ms - now, _LEASE_POLL_MS))
        outlived = [slot for slot in self._slots if slot.outlived and not slot.dying]
        bounds.extend(min(slot.lease_ms - now, _LEASE_POLL_MS) for slot in outlived)
        bounds.extend(due - now for due in self._start_at_ms.values())
        return max(0, min(bounds))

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
                slot.outlived = False
        elif message.op is Op.QUIT:
            self._close()
        elif message.op is Op.ADD:
            self._desired.add(message.slot)
            if all(slot.index != message.slot for slot in self._slots):
                self._start_at_ms.setdefault(message.slot, 0)
        elif message.op is Op.REMOVE:
            self._desired.discard(message.slot)
            self._start_at_ms.pop(message.slot, None)
            for slot in self._slots:
                if slot.index == message.slot:
                    self._start_killing(slot, ExitCause.KILLED)
        else:
            for slot in self._slots:
                if slot.serial == message.serial and slot.status is None:
                    if message.op is Op.TERM:
                        send_signal((slot.pid,), signal.SIGTERM)
                    elif message.op is Op.KILL:
                        self._start_killing(slot, ExitCause.KILLED)
                    elif message.op is Op.SLOT_LEASE:
                        slot.lease_ms = message.value

    def _report(self, message: SupervisorMessage, fds: tuple[int, ...] = ()) -> None:
        # Never block here: a suspended raftd must not stop this loop.
        self._outbox.append((message.encode(), fds))
        self._flush()

    def _flush(self) -> None:
        while self._outbox:
            data, fds = self._outbox[0]
            try:
                sent = socket.send_fds(self._control, [data], list(fds)) if fds else self._control.send(data)
            except BlockingIOError:
                return
            except OSError:  # raftd has ended; the next read from the socket handles that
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

    # --- the lock, and processes of an earlier supervisor -----------------------------------------------------------

    def _acquire_lock(self) -> bool:
        """Wait for the lock; return False if raftd has ended meanwhile."""
        self._lock_fd = os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        deadline = syscalls.boottime_ms() + _LOCK_TIMEOUT_MS
        while not self._closing:
            try:
                fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return True
            except BlockingIOError:
                if syscalls.boottime_ms() >= deadline:
                    self._kill_leftovers()
            self._wait(_LOCK_POLL_MS)
            self._receive()
        return False

    def _clear_leftovers(self) -> None:
        """Kill all processes that an earlier supervisor has left, and wait until they are gone."""
        while self._kill_leftovers():
            self._wait(_KILL_INTERVAL_MS)
            self._receive()

    def _kill_leftovers(self) -> set[int]:
        return kill_marked(self._mark, spared=(os.getpid(), os.getppid()))  # this process and its guard

    # --- slots ------------------------------------------------------------------------------------------------------

    def _start_due_slots(self) -> None:
        now = syscalls.boottime_ms()
        for index in [index for index, due in self._start_at_ms.items() if due <= now]:
            del self._start_at_ms[index]
            self._spawn(index)

    def _spawn(self, index: int) -> None:
        self._serial += 1
        ours, theirs = (sock.detach() for sock in socket.socketpair())
        queue_writer, queue_reader = (
            sock.detach() for sock in socket.socketpair(socket.AF_UNIX, _QUEUE_TYPE)
        )
        out_reader, out_writer = os.pipe()
        err_reader, err_writer = os.pipe()
        for_raftd = (ours, out_reader, err_reader, queue_writer, queue_reader)
        try:
            pid = os.posix_spawn(
                sys.executable,
                self._slot_command(index),
                {**os.environ, "PYTHONHASHSEED": HASH_SEED},
                file_actions=[
                    (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                    (os.POSIX_SPAWN_DUP2, out_writer, 1),
                    (os.POSIX_SPAWN_DUP2, err_writer, 2),
                    (os.POSIX_SPAWN_DUP2, theirs, SOCKET_FD),
                    (os.POSIX_SPAWN_DUP2, self._lock_fd, LOCK_FD),
                    (os.POSIX_SPAWN_DUP2, queue_reader, QUEUE_FD),
                ],
            )
        except OSError as error:
            print(f"raftd supervisor: cannot start slot {index}: {error}", file=sys.stderr, flush=True)
            for fd in for_raftd:
                os.close(fd)
            self._schedule_respawn(index)
        else:
            self._slots.append(SlotProcess(index, self._serial, pid))
            self._report(SupervisorMessage(Op.SPAWNED, index, self._serial, pid), for_raftd)
        finally:
            for fd in (theirs, out_writer, err_writer):
                os.close(fd)

    def _slot_command(self, index: int) -> list[str]:
        is_added, counts_sleep = index >= self._base_count, syscalls.includes_suspend()
        numbers = (self._serial, self._nice, os.getpid(), int(is_added), int(counts_sleep))
        seed = os.environ.get("PYTHONHASHSEED", "")
        return [sys.executable, "-m", syscalls.SLOT_MODULE, *map(str, numbers), seed, self._work_dir]

    def _schedule_respawn(self, index: int) -> None:
        if not self._closing:
            self._start_at_ms[index] = syscalls.boottime_ms() + self._start_backoffs[index].next_delay()

    def _start_killing(self, slot: SlotProcess, cause: ExitCause) -> None:
        if not slot.dying:
            slot.dying = True
            slot.cause = cause
            self._next_kill_ms = 0

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            self._next_kill_ms = 0
            for slot in self._slots:
                if slot.pid == pid and slot.status is None:
                    slot.status = status
                    self._start_killing(slot, ExitCause.EXITED)

    def _check_lease(self) -> None:
        now = syscalls.boottime_ms()
        if self._deadline_ms is not None and now >= self._deadline_ms:
            self._deadline_ms = None
            for slot in self._slots:
                slot.outlived = True
        for slot in self._slots:
            if slot.outlived and now >= slot.lease_ms:
                self._start_killing(slot, ExitCause.EXPIRED)

    def _kill_dying(self) -> None:
        """Send SIGKILL to the process trees of all dying slots, and report the slots whose trees are gone."""
        dying = [slot for slot in self._slots if slot.dying]
        if not dying or syscalls.boottime_ms() < self._next_kill_ms:
            return
        table = process_table()
        # The orphans of a dying slot become children of this process. So kill all children that are not healthy slots.
        # The orphans of a healthy slot stay below that slot, because slots adopt orphans, too.
        healthy = {slot.pid for slot in self._slots if not slot.dying}
        roots = children(os.getpid(), table) - healthy
        # Kill parents first. Otherwise a slot could still report the death of its child as a crash of the task.
        in_order = [*roots, *syscalls.descendants_in_order(roots, table)]
        to_kill = set(in_order)
        update_trees(self._slots, to_kill, table)
        survivors = to_kill - send_signal(in_order, signal.SIGKILL)
        if not syscalls.LINUX:
            self._kill_groups()
        if survivors != self._survivors:
            self._kill_backoff.reset()
        self._survivors = survivors
        self._next_kill_ms = syscalls.boottime_ms() + self._kill_backoff.next_delay()
        self._reap()
        for slot in dying:
            if slot.status is not None and not slot.tree & survivors:
                self._slots.remove(slot)
                self._report_exit(slot)

    def _kill_groups(self) -> None:
        for slot in self._slots:
            if slot.dying and slot.status is None:
                try:
                    os.killpg(slot.pid, signal.SIGKILL)
                except OSError:  # the slot has not created its process group yet, or has ended
                    send_signal((slot.pid,), signal.SIGKILL)

    def _report_exit(self, slot: SlotProcess) -> None:
        self._report(
            SupervisorMessage(Op.EXITED, slot.index, slot.serial, slot.pid, slot.status or 0, slot.cause)
        )
        if self._closing or slot.index not in self._desired:
            return
        # A slot exits with status 0 to be replaced after a task. Only other quick exits are start failures.
        failed_early = slot.status != 0 and syscalls.boottime_ms() - slot.spawned_at_ms < _MIN_UPTIME_MS
        if slot.cause is ExitCause.EXITED and failed_early:
            self._schedule_respawn(slot.index)
        else:
            self._start_backoffs[slot.index].reset()
            self._start_at_ms[slot.index] = 0


def update_trees(slots: list[SlotProcess], to_kill: set[int], table: ProcessTable) -> None:
    """Update ``SlotProcess.tree`` of all slots. A dying slot is replaced when all processes in its tree are dead.

    A process that was once seen below a slot still belongs to that slot when it is an orphan. If it does not die, only
    this slot is blocked. An orphan that was not seen before can belong to any dying slot, or to a slot that has just
    died and is not reaped yet. So it is added to the trees of all slots.

    Args:
        slots: all slot processes.
        to_kill: the processes that are being killed.
        table: the process table.
    """
    dying = [slot for slot in slots if slot.dying]
    for slot in dying:
        slot.tree &= to_kill
        slot.tree |= descendants(slot.tree, table)
    orphans = to_kill.difference(*(slot.tree for slot in dying))
    for slot in slots:
        slot.tree = (slot.tree if slot.dying else {slot.pid}) | orphans


def fork_guard(control_fd: int) -> None:
    """Fork. The child returns and becomes the supervisor; the parent becomes the guard and never returns.

    The kernel kills the supervisor when the guard dies, so raftd always replaces both.

    Args:
        control_fd: the socket to raftd. Only the child keeps it open, so that it closes when the supervisor dies.
    """
    guard = os.getpid()
    child = os.fork()
    if child:
        os.close(control_fd)
        _guard(child)
    os.setsid()
    syscalls.die_with_parent(signal.SIGKILL)
    if os.getppid() != guard:
        os._exit(1)


def _guard(supervisor: int) -> NoReturn:
    # When the machine shuts down, all processes get SIGTERM. The guard must ignore this signal: if it ended, the kernel
    # would kill the supervisor while raftd still stops the attempts.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    syscalls.set_process_title(GUARD_NAME)
    syscalls.become_subreaper()
    while os.waitpid(-1, 0)[0] != supervisor:
        continue
    kill_descendants()
    os._exit(0)


def main(arguments: list[str]) -> int:
    """Run the supervisor. Arguments: ``CONTROL_FD DATA_DIR MARK SLOTS NICE OPEN_FILES COUNTS_SLEEP``."""
    control_fd, directory, mark, slots, nice, open_files, counts_sleep = arguments
    if not int(counts_sleep):
        syscalls.exclude_suspend()
    # If raftd was started with ignored SIGCHLD, this process has inherited that. Then the kernel would reap all
    # children, and the guard could not wait for the supervisor.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    # raftd has raised its limit of open files. Tasks get the original limit.
    resource.setrlimit(
        resource.RLIMIT_NOFILE, (int(open_files), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    )
    try:
        syscalls.mark_process(int(mark))
    except ValueError:
        print(
            "raftd supervisor: cannot mark the processes of tasks, because raftd was started with a hard limit "
            f"RLIMIT_RTTIME. If raftd and its {GUARD_NAME} are killed at the same time, processes of tasks may "
            "continue to run, even after the next start. To prevent this, start raftd without the limit (in a "
            "systemd unit: LimitRTTIME=infinity)",
            file=sys.stderr,
            flush=True,
        )
    if syscalls.LINUX:  # only there, orphans become children of the guard, which can then kill them
        fork_guard(int(control_fd))
    control = socket.socket(fileno=fcntl.fcntl(int(control_fd), fcntl.F_DUPFD_CLOEXEC, _FIRST_FREE_FD))
    os.close(int(control_fd))
    # Slots inherit descriptors with the numbers from SOCKET_FD to QUEUE_FD. ``_spawn`` copies descriptors of this
    # process to these numbers, one after the other. A copy could overwrite a descriptor that must still be copied. So
    # occupy all low numbers with /dev/null: descriptors that are opened later then have higher numbers.
    while (fd := os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)) < _FIRST_FREE_FD:
        continue
    os.close(fd)
    syscalls.become_subreaper()
    Supervisor(control, directory, int(mark), int(slots), int(nice)).run()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
