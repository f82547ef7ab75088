"""Wrappers for the system calls that Python lacks, and for this process's name and priority.

Functions marked "Linux only" are no-ops elsewhere.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from functools import cache

LINUX = sys.platform.startswith("linux")

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_SYS_PIDFD_OPEN = 434
_SIGINFO_BYTES = 128
_ARG_START_FIELD = 45
"""The index of ``arg_start``, the command line's address, in the result of ``parse_stat``. ``arg_end`` follows it."""


def die_with_parent(signum: signal.Signals) -> None:
    """Set the parent-death signal (Linux only).

    The setting survives exec but not fork. The parent may already be dead, so check ``getppid`` afterwards.
    """
    _prctl(_PR_SET_PDEATHSIG, int(signum))


def become_subreaper() -> None:
    """Adopt orphaned descendants, so that double-forked daemons stay in our process tree (Linux only)."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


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
        libc().prctl(_PR_SET_NAME, name.encode(), 0, 0, 0)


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


def flush_c_stdout() -> None:
    """Flush libc's stdout, which buffers output from native code because it is a pipe."""
    # fflush(NULL) would block while another thread is reading from any stream.
    libc().fflush(_c_stdout())


@cache
def libc() -> ctypes.CDLL:
    """Return the C library."""
    return ctypes.CDLL(None, use_errno=True)


@cache
def _c_stdout() -> ctypes.c_void_p:
    return ctypes.c_void_p.in_dll(libc(), "stdout" if LINUX else "__stdoutp")


def _prctl(option: int, value: int) -> None:
    if not LINUX:
        return
    if libc().prctl(option, ctypes.c_ulong(value), 0, 0, 0) != 0:
        errno = ctypes.get_errno()
        raise OSError(errno, f"prctl({option}): {os.strerror(errno)}")


if sys.platform == "darwin":

    def waitid(id_type: int, pid: int, options: int) -> None:
        """Like ``os.waitid``, which macOS lacks before Python 3.13, but without a result."""
        if libc().waitid(id_type, pid, ctypes.create_string_buffer(_SIGINFO_BYTES), options) != 0:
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
    return syscall(_SYS_PIDFD_OPEN, pid, 0)


def syscall(number: int, *args: int) -> int:
    """Make a Linux system call by number. Raises ``OSError``."""
    if not LINUX:
        raise OSError(f"system call {number} requires Linux")
    result: int = libc().syscall(*map(ctypes.c_long, (number, *args)))
    if result < 0:
        errno = ctypes.get_errno()
        raise OSError(errno, f"system call {number}: {os.strerror(errno)}")
    return result
