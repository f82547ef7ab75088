"""System call wrappers and process table helpers for the supervisor and the slots.

Functions marked "Linux only" are no-ops elsewhere. The supervisor loads this module, so keep its imports cheap.

Killing a process tree races with fork, so callers repeatedly scan the process table and kill until nothing is left.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import resource
import signal
import sys
import termios
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache

LINUX = sys.platform.startswith("linux")

# The contract between the supervisor and its slots.

SLOT_MODULE = "raftd.slot.main"

SLOT_NAME = "raftd-slot"
"""A slot's process name in ps and top."""

ADDED_SLOT_NAME = "raftd-slot-more"
"""The process name of an added slot, which a node adds while attempts are blocked on other tasks."""

SOCKET_FD = 3
LOCK_FD = 4
QUEUE_FD = 5
"""The descriptors that a slot inherits: its socket to raftd, the supervisor's lock file and the attempt queue."""

HASH_SEED = "0"
"""``PYTHONHASHSEED`` for all slots, so that string hashes agree across slots and nodes."""

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_F_SETSIG = 10
_F_SETPIPE_SZ = 1031
_F_GETPIPE_SZ = 1032
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_SIGINFO_BYTES = 128
EXIT_POLL_S = 0.005
_HIGH_FD_END = 1_000
_HIGH_FD_COUNT = 100
"""The size of the range below ``_HIGH_FD_END`` that ``move_to_high_fd`` uses."""
_BLOCKED_FIELD = 29
"""The index of ``blocked``, the main thread's signal mask, in the result of ``parse_stat``."""
_CAUGHT_FIELD = 31
"""The index of ``sigcatch``, the mask of the signals that have a handler."""
_ARG_START_FIELD = 45
"""The index of ``arg_start``, the command line's address, in the result of ``parse_stat``. ``arg_end`` follows it."""

_BOOTTIME_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The clock that advances during system suspend: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS."""

_UPTIME_CLOCK: int = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
"""The clock that pauses during system suspend: CLOCK_MONOTONIC on Linux, CLOCK_UPTIME_RAW on macOS."""


class _Clock:
    """The process-wide clock selection."""

    clock_id = _BOOTTIME_CLOCK


def boottime_ms() -> int:
    """Return the time since boot, which is comparable across a node's processes.

    It includes system suspend, during which this node's tasks may have been reassigned. See ``exclude_suspend``.
    """
    return time.clock_gettime_ns(_Clock.clock_id) // 1_000_000


def exclude_suspend() -> None:
    """Make ``boottime_ms`` pause during suspend, for clusters that run entirely on this machine.

    Otherwise every running task would restart when a laptop wakes up.
    """
    _Clock.clock_id = _UPTIME_CLOCK


def includes_suspend() -> bool:
    """Return whether ``boottime_ms`` advances during system suspend."""
    return _Clock.clock_id == _BOOTTIME_CLOCK


def die_with_parent(signum: signal.Signals) -> None:
    """Set the parent-death signal (Linux only).

    The setting survives exec but not fork. The parent may already be dead, so check ``getppid`` afterwards.
    """
    _prctl(_PR_SET_PDEATHSIG, int(signum))


def become_subreaper() -> None:
    """Adopt orphaned descendants, so that double-forked daemons stay in our process tree (Linux only)."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def move_to_high_fd(fd: int) -> int:
    """Move a descriptor to a high number, because some tasks close or use low ones that they did not open.

    Returns:
        The new descriptor, which is close-on-exec.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    top = _HIGH_FD_END if soft == resource.RLIM_INFINITY else min(soft, _HIGH_FD_END)
    high_fd = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, max(top - _HIGH_FD_COUNT, top // 2))
    os.close(fd)
    return high_fd


def mark_process(mark: int) -> None:
    """Tag this process and its future descendants for ``find_marked`` (Linux only).

    The mark is stored in the soft RLIMIT_RTTIME, which caps a real-time process's uninterrupted CPU time in
    microseconds. A value of 2**62 or more exceeds 100,000 years and is harmless. The mark survives a cleared
    environment, a new session and a double fork.

    Raises:
        ValueError: the mark exceeds the hard RLIMIT_RTTIME.
    """
    if sys.platform == "linux":
        _, hard = resource.getrlimit(resource.RLIMIT_RTTIME)
        resource.setrlimit(resource.RLIMIT_RTTIME, (mark, hard))


def set_process_title(name: str) -> None:
    """Overwrite the process name and command line that ps shows (Linux only)."""
    if not LINUX:
        return
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    start, end = map(int, fields[_ARG_START_FIELD : _ARG_START_FIELD + 2])
    title = name.encode()[: end - start - 1]
    ctypes.memmove(start, title.ljust(end - start, b"\0"), end - start)
    set_process_name(name[:15])


def set_process_name(name: str) -> None:
    """Set the process name (comm), at most 15 characters, which forked children inherit (Linux only)."""
    if LINUX:
        _libc().prctl(_PR_SET_NAME, name.encode(), 0, 0, 0)


def process_name(pid: int) -> str:
    """Return a process's name (comm), or "" if it has exited. Outside Linux, always return "a process"."""
    if not LINUX:
        return "a process"
    try:
        with open(f"/proc/{pid}/comm", errors="replace") as file:
            return file.read().strip()
    except OSError:
        return ""


def count_slots() -> int:
    """Count the slots on this machine, across all nodes, clusters and users."""
    if not LINUX:
        return sum(f" {SLOT_MODULE} " in line for line in _ps("command"))
    comm = f" ({SLOT_NAME}) ".encode()
    return sum(comm in stat for stat in read_stats().values())


def kill_group_on_hangup(pipe: int, pgid: int) -> None:
    """Have the kernel kill a process group when a pipe's last write end is closed (Linux only).

    This works even if the writer is killed. At least one process in the group must keep the read end open.

    Args:
        pipe: the read end.
        pgid: the process group to kill.
    """
    if LINUX:
        fcntl.fcntl(pipe, _F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(pipe, fcntl.F_SETOWN, -pgid)
        fcntl.fcntl(pipe, fcntl.F_SETFL, fcntl.fcntl(pipe, fcntl.F_GETFL) | os.O_ASYNC)


def lower_priority(nice: int) -> None:
    """Add ``nice`` to this process's niceness.

    On Linux this matters only within the session; ``lower_autogroup`` deprioritizes the session as a whole.
    """
    if nice:
        os.nice(nice)


def lower_autogroup(nice: int) -> bool:
    """Set the niceness of this session's autogroup (sched(7)).

    The kernel divides CPU time between sessions by this value, regardless of per-process niceness.

    Returns:
        False if the caller should retry: unprivileged changes are rate-limited to one per 100 ms.
    """
    if not nice or not LINUX:
        return True
    try:
        with open("/proc/self/autogroup", "w", encoding="ascii") as autogroup:
            autogroup.write(str(nice))
    except BlockingIOError:
        return False
    except OSError:
        return True  # autogroups are unsupported, or permission was denied
    return True


def is_memory_low() -> bool:
    """Return whether less than a tenth of system memory is available, or False if unknown."""
    try:
        with open("/proc/meminfo", "rb") as file:
            lines = dict(line.split(b":", 1) for line in file)
    except FileNotFoundError:
        return False
    total, available = (int(lines[name].split()[0]) for name in (b"MemTotal", b"MemAvailable"))
    return available < total / 10


def unread_bytes(pipe: int) -> int:
    """Return the number of bytes buffered in a pipe. On macOS, the write end always reports 0."""
    return int.from_bytes(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)), sys.byteorder)


def pipe_capacity(pipe: int) -> int:
    """Return a pipe's capacity in bytes, or 0 if it is unknown."""
    with suppress(OSError):
        return fcntl.fcntl(pipe, _F_GETPIPE_SZ) if LINUX else 0
    return 0


def resize_pipe(pipe: int, size_bytes: int) -> None:
    """Set a pipe's capacity to at least one page, unless its content or the user's quota prevents that (Linux only).

    The quota counts capacity, not content. Once it is exhausted, all of the user's new pipes hold only 8 KiB (pipe(7)).
    """
    if LINUX:
        with suppress(OSError):
            fcntl.fcntl(pipe, _F_SETPIPE_SZ, size_bytes)


def flush_c_stdout() -> None:
    """Flush libc's stdout, which buffers output from native code because it is a pipe."""
    # fflush(NULL) would block while another thread is reading from any stream.
    _libc().fflush(_c_stdout())


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


@cache
def _c_stdout() -> ctypes.c_void_p:
    return ctypes.c_void_p.in_dll(_libc(), "stdout" if LINUX else "__stdoutp")


def _prctl(option: int, value: int) -> None:
    if not LINUX:
        return
    if _libc().prctl(option, ctypes.c_ulong(value), 0, 0, 0) != 0:
        errno = ctypes.get_errno()
        raise OSError(errno, f"prctl({option}): {os.strerror(errno)}")


if sys.platform == "darwin":

    def waitid(id_type: int, pid: int, options: int) -> None:
        """Like ``os.waitid``, which macOS lacks before Python 3.13, but without a result."""
        if _libc().waitid(id_type, pid, ctypes.create_string_buffer(_SIGINFO_BYTES), options) != 0:
            errno = ctypes.get_errno()
            raise OSError(errno, f"waitid: {os.strerror(errno)}")

else:
    waitid = os.waitid


def open_pidfd(pid: int) -> int:
    """Like ``os.pidfd_open``, which Python omits if it was built against old kernel headers, as conda's is.

    Raises:
        ProcessLookupError: the process has exited.
        OSError: the system does not support or allow process descriptors.
    """
    return _syscall(_SYS_PIDFD_OPEN, pid, 0)


def _syscall(number: int, *args: int) -> int:
    if not LINUX:
        raise OSError(f"system call {number} requires Linux")
    result: int = _libc().syscall(*map(ctypes.c_long, (number, *args)))
    if result < 0:
        errno = ctypes.get_errno()
        raise OSError(errno, f"system call {number}: {os.strerror(errno)}")
    return result


ProcessTable = dict[int, int]
"""Maps pid to parent pid for every process except zombies."""

_MARK_LINE = b"Max realtime timeout"
"""The label that precedes the mark (``mark_process``) in ``/proc/PID/limits``."""


def process_table() -> ProcessTable:
    """Return all processes visible to this user."""
    table: ProcessTable = {}
    for pid, stat in read_stats().items():
        fields = parse_stat(stat)
        if is_alive(fields):
            table[pid] = int(fields[1])
    return table or _table_from_ps()


def read_stats(directory: str = "/proc") -> dict[int, bytes]:
    """Read ``stat`` (proc(5)) for every process, or for every thread if ``directory`` is ``/proc/PID/task``.

    The result is empty without /proc (macOS), or if that process has exited.
    """
    stats: dict[int, bytes] = {}
    try:
        names = os.listdir(directory)
    except (FileNotFoundError, ProcessLookupError):
        return stats
    for name in names:
        if name.isdigit():
            try:
                with open(f"{directory}/{name}/stat", "rb", buffering=0) as file:
                    stats[int(name)] = file.read(1024)
            except OSError:  # it just exited
                continue
    return stats


ProcessId = tuple[int, int]
"""A pid and its start time, which together are safe against pid reuse."""


def process_id(pid: int) -> ProcessId:
    """Return a process's identity. The start time is 0 if it has exited or there is no /proc."""
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            fields = parse_stat(file.read(1024))
    except (FileNotFoundError, ProcessLookupError):
        return pid, 0
    return pid, int(fields[19]) if is_alive(fields) else 0


def is_running(process: ProcessId) -> bool:
    """Return whether a process is still running. Always False without /proc."""
    try:
        return bool(process[1]) and process_id(process[0]) == process
    except OSError:  # out of descriptors, so the start time cannot be compared
        return os.access(f"/proc/{process[0]}", os.F_OK)


def parse_stat(stat: bytes) -> list[bytes]:
    """Split ``/proc/PID/stat`` (proc(5)) into fields, starting with the third, the state."""
    # In "pid (comm) state ppid ...", comm may itself contain spaces and parentheses.
    return stat[stat.rindex(b")") + 2 :].split()


def is_alive(fields: list[bytes]) -> bool:
    """Return whether a process is alive. One whose main thread has exited shows as a zombie but has other threads."""
    return fields[0] not in (b"Z", b"X") or int(fields[17]) > 1


def get_session(pid: int) -> int | None:
    """Return a process's session id, or None if it has exited or a security policy hides it."""
    try:
        return os.getsid(pid)
    except (ProcessLookupError, PermissionError):
        return None


def _table_from_ps() -> ProcessTable:
    """Return the process table from ps, for systems without /proc (macOS).

    These have no subreapers either, so the table imitates them. An orphan is listed under the leader of its process
    group (a program or an interpreter), or else of its session (a slot, even a dead one).
    """
    table: ProcessTable = {}
    groups: dict[int, int] = {}
    for line in _ps("ppid", "pgid", "state"):
        *numbers, state = line.split()
        pid, parent, group = map(int, numbers)
        if not state.startswith("Z"):
            table[pid], groups[pid] = parent, group
    sessions = {pid: get_session(pid) for pid in table if pid}  # for getsid, the kernel's pid 0 means "us"
    for pid, session in sessions.items():
        if session and session not in (pid, sessions.get(table[pid])):  # adopted from outside its session
            group = groups[pid]
            table[pid] = group if group != pid and sessions.get(group) else session
    return table


def _ps(*columns: str) -> list[str]:
    """Return a line with the pid and these columns for every process except ps, which would look like a leftover."""
    import subprocess  # lazy: the supervisor needs it only on macOS

    command = ["ps", "-A", *(f"-o{column}=" for column in ("pid", *columns))]
    # Our environment may be a task's, with any PATH or COLUMNS.
    with subprocess.Popen(command, stdout=subprocess.PIPE, env={"PATH": os.defpath}) as process:
        lines = process.communicate()[0].splitlines()
    if process.returncode:
        raise OSError(f"cannot list processes: ps exited with status {process.returncode}")
    return [os.fsdecode(line) for line in lines if int(line.split()[0]) != process.pid]


def descendants(roots: Iterable[int], table: Mapping[int, int]) -> set[int]:
    """Return all descendants of ``roots``, excluding the roots themselves."""
    return set(descendants_in_order(roots, table))


def descendants_in_order(roots: Iterable[int], table: Mapping[int, int]) -> list[int]:
    """Like ``descendants``, but ordered with parents before their children."""
    children: dict[int, list[int]] = {}
    for pid, parent in table.items():
        children.setdefault(parent, []).append(pid)
    result: list[int] = []
    queue = list(roots)
    while queue:
        pids = children.pop(queue.pop(), [])
        result += pids
        queue += pids
    return result


def children(parent: int, table: Mapping[int, int]) -> set[int]:
    """Return the direct children of a process."""
    return {pid for pid, ppid in table.items() if ppid == parent}


def child_pids(thread_ids: Iterable[int] = ()) -> set[int]:
    """Return the children of this process's main thread and of these other threads, including zombies.

    This is much faster than scanning the process table.
    """
    try:
        waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        if LINUX or os.getsid(0) != os.getpid():  # otherwise a slot, whose orphans only ps can find
            return set()  # the common case after a program exits
    pid = os.getpid()
    pids: set[int] = set()
    # The main thread comes last, because it inherits the children of a thread that exits meanwhile.
    for thread_id in (*(set(thread_ids) - {pid}), pid):
        try:
            with open(f"/proc/{pid}/task/{thread_id}/children", "rb", buffering=0) as file:
                pids.update(map(int, file.read().split()))
        except (FileNotFoundError, ProcessLookupError):
            if thread_id == pid:  # macOS, or a Linux kernel without this file
                return children(pid, process_table())
    return pids


def main_thread_children(pid: int) -> set[int]:
    """Return the children of a process's main thread without a scan, or nothing if the kernel does not list them."""
    try:
        with open(f"/proc/{pid}/task/{pid}/children", "rb", buffering=0) as file:
            return set(map(int, file.read().split()))
    except OSError:
        return set()


def send_signal(pids: Iterable[int], signum: signal.Signals) -> set[int]:
    """Signal each process, ignoring those that have exited.

    Pid reuse since the process table was read is only a theoretical risk: pids are allocated sequentially, so they
    would have to wrap around within microseconds.

    Returns:
        The pids for which permission was denied, such as commands running under sudo.
    """
    denied: set[int] = set()
    for pid in pids:
        try:
            os.kill(pid, signum)
        except ProcessLookupError:
            continue
        except PermissionError:
            denied.add(pid)
    return denied


def signal_main_thread(pid: int, signum: signal.Signals) -> None:
    """Signal a process's main thread, or the whole process if that thread blocks the signal or cannot be addressed.

    Any thread can consume a process-directed signal, for example while it starts another thread. Python runs handlers
    only in the main thread, which is then not woken if it is waiting for a lock.
    """
    tgkill = getattr(_libc(), "tgkill", None)  # glibc 2.30 and later
    if (
        tgkill is None
        or _is_in_mask(pid, _BLOCKED_FIELD, signum, default=True)
        or tgkill(pid, pid, signum) != 0
    ):
        send_signal((pid,), signum)


def has_handler(pid: int, signum: signal.Signals) -> bool:
    """Return whether a process is known to have a handler for a standard (not real-time) signal."""
    return _is_in_mask(pid, _CAUGHT_FIELD, signum, default=False)


def _is_in_mask(pid: int, field: int, signum: signal.Signals, *, default: bool) -> bool:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            mask = int(parse_stat(file.read())[field])
    except OSError:  # it has exited, or there is no /proc
        return default
    return bool(mask & 1 << (signum - 1))


def kill_descendants() -> None:
    """Kill this process's descendants until none remain.

    Daemons are included only after ``become_subreaper``. Return early if permission is denied for a process, since
    waiting for it could block forever.
    """
    with suppress(ChildProcessError):  # no children, hence no descendants
        while not send_signal(descendants((os.getpid(),), process_table()), signal.SIGKILL):
            os.waitpid(-1, 0)


STOP_SIGNAL = signal.SIGUSR2
"""Tells a slot to send SIGTERM to its attempt. The slot acknowledges it, so it must differ from an external SIGTERM."""

EXIT_SIGNAL = getattr(signal, "SIGRTMAX", signal.SIGIO)
"""Tells an idle interpreter to exit. Senders repeat it, because Python can miss a signal just before a system call.

To one that `is_joining_threads`, it means instead that a client is still waiting.
"""


JOINING_NAME = "raftd-joining"
"""An exiting interpreter's process name while it waits for non-daemon threads."""

JOINING_POLL_S = 0.05


def is_joining_threads(pid: int) -> bool:
    """Return whether an exiting interpreter is waiting for its threads. Always False without /proc."""
    return process_name(pid) == JOINING_NAME


def stop_interpreters(processes: Sequence[ProcessId], grace_ms: int, waits_for_threads: bool = False) -> None:
    """Shut down idle interpreters and wait for them, killing any that exceed ``grace_ms``.

    With ``waits_for_threads``, the grace period restarts for as long as any of them `is_joining_threads`.
    """
    deadline_ms = boottime_ms() + grace_ms
    while boottime_ms() < deadline_ms and (pids := {proc[0] for proc in processes if is_running(proc)}):
        joining = set(filter(is_joining_threads, pids))
        send_signal(pids - joining, EXIT_SIGNAL)
        time.sleep(JOINING_POLL_S if joining else EXIT_POLL_S)
        if joining and waits_for_threads:
            deadline_ms = boottime_ms() + grace_ms
    for process in processes:
        _kill_tree(process)


def _kill_tree(process: ProcessId) -> None:
    """Kill a subreaper's process tree and wait until its resources are released.

    The root dies last, so a concurrent caller that finds it dead knows that the whole tree is gone.
    """
    pid = process[0]
    denied: set[int] = set()
    while is_running(process) and pid not in denied:
        send_signal((pid,), signal.SIGSTOP)  # keep a process pool from respawning its workers
        pids = descendants((pid,), process_table()) - denied
        denied |= send_signal(pids or (pid,), signal.SIGKILL)
        time.sleep(EXIT_POLL_S)


def find_marked(mark: int) -> set[int]:
    """Return the processes tagged by ``mark_process``. The result is empty without /proc."""
    return {pid for pid in process_table() if _has_mark(pid, mark)}


def kill_marked(mark: int, exclude: Iterable[int]) -> set[int]:
    """Send SIGKILL to all processes with this mark, except those in ``exclude``.

    This is safe against pid reuse, because the mark is rechecked after ``pidfd_open``.

    Returns:
        The matching pids, excluding those for which permission was denied.
    """
    pids = find_marked(mark).difference(exclude)
    return pids - {pid for pid in pids if not _kill_if_marked(pid, mark)}


def _kill_if_marked(pid: int, mark: int) -> bool:
    """Kill a process if it has the mark. Return False if permission is denied."""
    try:
        pidfd = open_pidfd(pid)
    except OSError:  # it has exited, or a sandbox forbids pidfd_open
        return not (_has_mark(pid, mark) and send_signal((pid,), signal.SIGKILL))
    try:
        if _has_mark(pid, mark):
            _syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, signal.SIGKILL, 0, 0)
    except ProcessLookupError:
        return True
    except PermissionError:
        return False
    finally:
        os.close(pidfd)
    return True


def _has_mark(pid: int, mark: int) -> bool:
    try:
        with open(f"/proc/{pid}/limits", "rb", buffering=0) as file:
            limits = file.read(4096)
    except OSError:  # it has exited
        return False
    start = limits.find(_MARK_LINE)
    return start >= 0 and limits[start + len(_MARK_LINE) :].split(None, 1)[0] == str(mark).encode()
