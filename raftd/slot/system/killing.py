"""Signals processes and kills process trees.

Killing a tree races with fork, so callers repeatedly scan the process table and kill until nothing is left.

Building a process table allocates memory, which stalls in a cgroup above ``memory.high``. The supervisor therefore
kills the processes that it knows before it scans.
"""

from __future__ import annotations

import os
import resource
import signal
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress

from raftd.slot.system.conventions import EXIT_SIGNAL, JOINING_NAME, JOINING_POLL_S
from raftd.slot.system.lease_clock import boottime_ms
from raftd.slot.system.proc_table import (
    ProcessId,
    descendants,
    is_running,
    parse_stat,
    process_name,
    process_table,
)
from raftd.slot.system.syscalls import libc, open_pidfd, syscall

_SYS_PIDFD_SEND_SIGNAL = 424
EXIT_POLL_S = 0.005
_BLOCKED_FIELD = 29
"""The index of ``blocked``, the main thread's signal mask, in the result of ``parse_stat``."""
_CAUGHT_FIELD = 31
"""The index of ``sigcatch``, the mask of the signals that have a handler."""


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


_MARK_LINE = b"Max realtime timeout"
"""The label that precedes the mark (``mark_process``) in ``/proc/PID/limits``."""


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
    tgkill = getattr(libc(), "tgkill", None)  # glibc 2.30 and later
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
            syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, signal.SIGKILL, 0, 0)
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
