"""Controls pipes and other file descriptors. Functions marked "Linux only" are no-ops elsewhere.

Linux limits the total capacity of a user's pipes, so a pipe is enlarged only while its task floods it.
"""

from __future__ import annotations

import fcntl
import os
import resource
import signal
import sys
import termios
from contextlib import suppress

from raftd.slot.system.syscalls import LINUX

_F_SETSIG = 10
_F_SETPIPE_SZ = 1031
_F_GETPIPE_SZ = 1032
_HIGH_FD_END = 1_000
_HIGH_FD_COUNT = 100
"""The size of the range below ``_HIGH_FD_END`` that ``move_to_high_fd`` uses."""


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
