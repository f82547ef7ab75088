"""System calls that Python's library lacks, and the process table; for the supervisor and the slots.

Each function says what it does on systems that lack the feature. The supervisor loads this module, so it imports only
what is cheap.

To kill a process tree, callers read the process table and kill what they find until nothing is left, because processes
can fork between the two steps.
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

# What the supervisor and its slots agree on.

SLOT_MODULE = "raftd.slot.main"

SLOT_NAME = "raftd-slot"
"""The name of the process of each slot, as ps and top show it (``set_process_name``)."""

ADDED_SLOT_NAME = "raftd-slot-more"
"""The name of a slot that a node has added because attempts wait for other tasks."""

SOCKET_FD = 3
LOCK_FD = 4
QUEUE_FD = 5
"""The descriptors that a slot inherits.

They are its socket to raftd, the supervisor's lock file, and the socket from which the slot takes new attempts.
"""

HASH_SEED = "0"
"""``PYTHONHASHSEED`` of all slots, so that functions on different slots and nodes compute the same hash of a text."""

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_F_SETSIG = 10
EXIT_POLL_S = 0.005
_OOM_SCORE_INCREMENT = 500
_OOM_SCORE_MAX = 1_000
_HIGH_FD_END = 1_000
_HIGH_FD_COUNT = 100
"""``move_to_high_fd`` uses this many descriptor numbers: those just below ``_HIGH_FD_END``."""
_ARG_START_FIELD = 45
"""Which field of ``parse_stat`` contains the address of the command line. The next field contains its end."""

_WITH_SUSPEND: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The clock that also runs while the machine sleeps: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS."""

_WITHOUT_SUSPEND: int = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
"""The clock that stops while the machine sleeps: CLOCK_MONOTONIC on Linux, CLOCK_UPTIME_RAW on macOS."""


class _Clock:
    """The clock of this process."""

    number = _WITH_SUSPEND


def boottime_ms() -> int:
    """Return the time since the machine started, in ms. All processes of a node get the same time.

    It includes the time that the machine has slept, because other machines may have taken over the tasks of this one
    meanwhile. ``exclude_suspend`` changes that.
    """
    return time.clock_gettime_ns(_Clock.number) // 1_000_000


def exclude_suspend() -> None:
    """Let ``boottime_ms`` stop while the machine sleeps, because all nodes of the cluster run on this machine.

    Otherwise all running tasks would start again when a laptop wakes up.
    """
    _Clock.number = _WITHOUT_SUSPEND


def includes_suspend() -> bool:
    """Return whether ``boottime_ms`` includes the time that the machine has slept."""
    return _Clock.number == _WITH_SUSPEND


def die_with_parent(signum: signal.Signals) -> None:
    """Have the kernel send this process a signal when its parent dies (Linux; elsewhere this does nothing).

    The setting survives exec, but a forked child does not inherit it. The parent may be dead already, so check
    ``getppid`` afterwards.
    """
    _prctl(_PR_SET_PDEATHSIG, int(signum))


def become_subreaper() -> None:
    """Make this process the parent of every descendant whose own parent dies (Linux; elsewhere this does nothing).

    So a daemon that has forked twice stays a descendant of this process and can be found.
    """
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def move_to_high_fd(fd: int) -> int:
    """Move a descriptor to a high number, because some tasks close or use low numbers that they have not opened.

    Returns:
        The new number. Programs that are started with exec do not inherit it.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    top = _HIGH_FD_END if soft == resource.RLIM_INFINITY else min(soft, _HIGH_FD_END)
    high_fd = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, max(top - _HIGH_FD_COUNT, top // 2))
    os.close(fd)
    return high_fd


def mark_process(mark: int) -> None:
    """Set a mark that every descendant of this process inherits (Linux; elsewhere this does nothing).

    The mark is the soft limit RLIMIT_RTTIME: the CPU time that a real-time process may use without a pause, in
    microseconds. A mark of 2**62 or more is over 100,000 years, so it limits nothing. A process keeps the mark if it
    starts with an empty environment, in a new session, or after a double fork. ``find_marked`` finds these processes.

    Raises:
        ValueError: the hard limit RLIMIT_RTTIME of this process is lower than the mark.
    """
    if LINUX:
        _, hard = resource.getrlimit(resource.RLIMIT_RTTIME)
        resource.setrlimit(resource.RLIMIT_RTTIME, (mark, hard))


def set_process_title(name: str) -> None:
    """Replace the name and command line of this process, as ps shows them (Linux)."""
    if not LINUX:
        return
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    start, end = map(int, fields[_ARG_START_FIELD : _ARG_START_FIELD + 2])
    title = name.encode()[: end - start - 1]
    ctypes.memmove(start, title.ljust(end - start, b"\0"), end - start)
    set_process_name(name[:15])


def set_process_name(name: str) -> None:
    """Set the short name of this process, at most 15 characters (Linux). Forked children inherit it."""
    if LINUX:
        _libc().prctl(_PR_SET_NAME, name.encode(), 0, 0, 0)


def process_name(pid: int) -> str:
    """Return the short name of a process, as top shows it; an empty string if the process is gone."""
    if not LINUX:
        return "a process"
    try:
        with open(f"/proc/{pid}/comm", errors="replace") as file:
            return file.read().strip()
    except OSError:
        return ""


def count_slots() -> int:
    """Return how many slots all nodes on this machine have, of all clusters and users."""
    if not LINUX:
        return _ps("command").count(f" {SLOT_MODULE} ")
    comm = f" ({SLOT_NAME}) ".encode()
    return sum(comm in stat for stat in read_stats().values())


def kill_group_on_hangup(pipe: int, group: int) -> None:
    """Have the kernel kill a process group when the last write end of this pipe is closed (Linux).

    This works also if the process that held the write end was killed. At least one process of the group must keep the
    read end open.

    Args:
        pipe: the read end.
        group: the id of the process group.
    """
    if LINUX:
        fcntl.fcntl(pipe, _F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(pipe, fcntl.F_SETOWN, -group)
        fcntl.fcntl(pipe, fcntl.F_SETFL, fcntl.fcntl(pipe, fcntl.F_GETFL) | os.O_ASYNC)


def lower_priority(nice: int) -> None:
    """Add ``nice`` to this process's niceness. On Linux, this has an effect only within the session.

    ``lower_autogroup`` lowers the priority of the whole session.
    """
    if nice:
        os.nice(nice)


def lower_autogroup(nice: int) -> bool:
    """Set the niceness of this session as a whole (its autogroup, see sched(7)).

    The kernel divides CPU time between sessions by this value, and not by the niceness of their processes.

    Returns:
        False if the caller must retry later: the kernel lets ordinary users change one autogroup every 100 ms.
    """
    if not nice or not LINUX:
        return True
    try:
        with open("/proc/self/autogroup", "w", encoding="ascii") as autogroup:
            autogroup.write(str(nice))
    except BlockingIOError:
        return False
    except OSError:
        return True  # this kernel has no autogroups, or does not let this user change them
    return True


def raise_oom_score() -> None:
    """Have the kernel kill this process, and what it starts, before raftd if memory runs out (Linux).

    A process may raise its own score without privileges. The kernel first kills the process that uses the most memory.
    The score is raised by 500 of 1000. The kernel then treats the process as if it used half of the machine's memory in
    addition to its own. So the kernel kills many small tasks before one large raftd.
    """
    if LINUX:
        with open("/proc/self/oom_score_adj", "r+", encoding="ascii") as file:
            score = int(file.read())
            file.seek(0)
            file.write(str(min(score + _OOM_SCORE_INCREMENT, _OOM_SCORE_MAX)))


def count_oom_kills() -> int:
    """Return how many processes the kernel has killed for lack of memory since the machine started; 0 if unknown."""
    try:
        with open("/proc/vmstat", "rb") as file:
            _, key, rest = file.read().partition(b"\noom_kill ")
    except FileNotFoundError:
        return 0
    return int(rest.split(None, 1)[0]) if key else 0


def available_memory() -> float:
    """Return which part of the machine's memory is available, from 0 to 1; 1 if that is unknown."""
    try:
        with open("/proc/meminfo", "rb") as file:
            lines = dict(line.split(b":", 1) for line in file)
    except FileNotFoundError:
        return 1.0
    total, available = (int(lines[name].split()[0]) for name in (b"MemTotal", b"MemAvailable"))
    return available / total


def unread_bytes(pipe: int) -> int:
    """Return how many bytes a pipe contains. On macOS, only the read end knows that; the write end returns 0."""
    return int.from_bytes(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)), sys.byteorder)


def flush_c_stdout() -> None:
    """Flush the C library's stdout, where output of native code can wait because stdout is a pipe."""
    # Not fflush(NULL), which flushes all streams: it would block if a thread is reading from one of them.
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


ProcessTable = dict[int, int]
"""Process id -> parent's process id, for every process except zombies."""

_MARK_LINE = b"Max realtime timeout"
"""The line with the mark (see ``mark_process``) in ``/proc/PID/limits`` begins like this. The mark follows."""


def process_table() -> ProcessTable:
    """Return all processes that this user can see."""
    table: ProcessTable = {}
    for pid, stat in read_stats().items():
        fields = parse_stat(stat)
        if is_alive(fields):
            table[pid] = int(fields[1])
    return table or _table_from_ps()


def read_stats() -> dict[int, bytes]:
    """Return the content of ``/proc/PID/stat`` (proc(5)) for each process; nothing on systems without /proc (macOS)."""
    stats: dict[int, bytes] = {}
    try:
        names = os.listdir("/proc")
    except FileNotFoundError:
        return stats
    for name in names:
        if name.isdigit():
            try:
                with open(f"/proc/{name}/stat", "rb", buffering=0) as file:
                    stats[int(name)] = file.read(1024)
            except OSError:  # it ended meanwhile
                continue
    return stats


ProcessId = tuple[int, int]
"""A process id and the start time of its process. Unlike the id alone, this is never used again."""


def process_id(pid: int) -> ProcessId:
    """Return the identity of a process. The start time is 0 if it has ended, or if there is no /proc."""
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            fields = parse_stat(file.read(1024))
    except (FileNotFoundError, ProcessLookupError):
        return pid, 0
    return pid, int(fields[19]) if is_alive(fields) else 0


def is_running(process: ProcessId) -> bool:
    """Return whether a process has not ended (Linux; elsewhere False)."""
    return bool(process[1]) and process_id(process[0]) == process


def parse_stat(stat: bytes) -> list[bytes]:
    """Return the fields of ``/proc/PID/stat`` (proc(5)) from the third on, which is the state."""
    # "pid (command) state ppid ...": the command may contain spaces and brackets, so look for the last bracket.
    return stat[stat.rindex(b")") + 2 :].split()


def is_alive(fields: list[bytes]) -> bool:
    """Return whether a process still runs. If only its first thread has ended, its state looks like a zombie's."""
    return fields[0] not in (b"Z", b"X") or int(fields[17]) > 1


def _table_from_ps() -> ProcessTable:
    """Return the process table from ps, for systems without /proc (macOS)."""
    table: ProcessTable = {}
    for line in _ps("pid", "ppid", "state").splitlines():
        pid, parent, state = line.split()[:3]
        if not state.startswith("Z"):
            table[int(pid)] = int(parent)
    return table


def _ps(*columns: str) -> str:
    """Return these columns of ps for all processes, without a header."""
    import subprocess  # not at the top: the supervisor loads this module, and needs this only on macOS

    options = ",".join(f"{column}=" for column in columns)
    return subprocess.run(["ps", "-A", "-o", options], capture_output=True, text=True, check=True).stdout


def descendants(roots: Iterable[int], table: Mapping[int, int]) -> set[int]:
    """Return all descendants of these processes, without the processes themselves."""
    return set(descendants_in_order(roots, table))


def descendants_in_order(roots: Iterable[int], table: Mapping[int, int]) -> list[int]:
    """Return the same processes as ``descendants``, each after its parent."""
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


def own_children() -> set[int]:
    """Return the children of this process, which must have only one thread. Ended ones that nothing has reaped count.

    This is much faster than reading the process table.
    """
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return set()  # the usual case after a program has ended
    pid = os.getpid()
    try:
        with open(f"/proc/{pid}/task/{pid}/children", "rb", buffering=0) as file:
            return {int(child) for child in file.read().split()}
    except FileNotFoundError:  # macOS, or a Linux kernel without this file
        return children(pid, process_table())


def send_signal(pids: Iterable[int], signum: signal.Signals) -> set[int]:
    """Send a signal to each process; ignore those that have ended.

    In theory a process id could be reused after the process table was read and before this call. The kernel assigns ids
    in sequence, so all other ids would have to be used first, within microseconds.

    Returns:
        The processes that this user may not signal, because they now run as another user, like sudo.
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


def kill_descendants() -> None:
    """Kill all descendants of this process, and repeat that until none is left.

    This process must have called ``become_subreaper``, so that daemons are among its descendants. If a process of
    another user cannot be killed, return at once, because waiting for it could take forever.
    """
    with suppress(ChildProcessError):  # a process without children has no descendants
        while not send_signal(descendants((os.getpid(),), process_table()), signal.SIGKILL):
            os.waitpid(-1, 0)


EXIT_SIGNAL = getattr(signal, "SIGRTMAX", signal.SIGIO)
"""Asks an idle interpreter to exit. Senders repeat it, because Python misses a signal just before a system call."""


def stop_interpreters(processes: Sequence[ProcessId], grace_ms: int) -> None:
    """Ask idle interpreters to exit, and wait for their end. Kill those that need longer than ``grace_ms``."""
    deadline_ms = boottime_ms() + grace_ms
    while boottime_ms() < deadline_ms and (pids := [proc[0] for proc in processes if is_running(proc)]):
        send_signal(pids, EXIT_SIGNAL)
        time.sleep(EXIT_POLL_S)
    for process in processes:
        _kill_tree(process)


def _kill_tree(process: ProcessId) -> None:
    """Kill a process that adopts orphans and all its descendants, and wait until they have released what they had.

    The process itself ends last. So other callers who see that it has ended need not wait for the descendants.
    """
    pid = process[0]
    denied: set[int] = set()
    while is_running(process) and pid not in denied:
        send_signal((pid,), signal.SIGSTOP)  # otherwise a pool of processes would replace its killed workers
        pids = descendants((pid,), process_table()) - denied
        denied |= send_signal(pids or (pid,), signal.SIGKILL)
        time.sleep(EXIT_POLL_S)


def find_marked(mark: int) -> set[int]:
    """Return the processes that have this mark (see ``mark_process``); none if there is no /proc."""
    return {pid for pid in process_table() if _has_mark(pid, mark)}


def kill_marked(mark: int, spared: Iterable[int]) -> set[int]:
    """Send SIGKILL to all processes with this mark, except those in ``spared``.

    This is safe if a process id is reused meanwhile: the mark is checked again after ``pidfd_open``.

    Returns:
        The processes that were found, without those that this user may not signal.
    """
    pids = find_marked(mark).difference(spared)
    return pids - {pid for pid in pids if not _kill_if_marked(pid, mark)}


def _kill_if_marked(pid: int, mark: int) -> bool:
    """Kill a process if it has the mark; return False if this user may not signal it."""
    try:
        pidfd = os.pidfd_open(pid)
    except OSError:  # it has ended, or a sandbox does not allow pidfd_open
        return not (_has_mark(pid, mark) and send_signal((pid,), signal.SIGKILL))
    try:
        if _has_mark(pid, mark):
            signal.pidfd_send_signal(pidfd, signal.SIGKILL)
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
    except OSError:  # it has ended
        return False
    start = limits.find(_MARK_LINE)
    return start >= 0 and limits[start + len(_MARK_LINE) :].split(None, 1)[0] == str(mark).encode()
