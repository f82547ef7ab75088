"""Reads this process's umask and resource limits, which tasks on the same machine inherit."""

from __future__ import annotations

import os
import re
import resource
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

_LIMITS = {
    name: rlimit
    for name, rlimit in vars(resource).items()
    # Slots use RLIMIT_RTTIME themselves.
    if name.startswith("RLIMIT_") and name != "RLIMIT_RTTIME"
}

_STATUS = "/proc/self/status"  # Linux only
_UMASK = re.compile(rb"^Umask:\s*(\d+)", re.MULTILINE)

_status_fds: dict[int, int] = {}
"""Cached descriptors for `_STATUS`, which is read on every call. Keyed by pid, because a forked child needs its own."""


class ProcessLimits(NamedTuple):
    """The limits that child processes inherit.

    Attributes:
        umask: the file mode creation mask.
        limits: the ``(soft, hard)`` resource limits by name, such as ``RLIMIT_NOFILE``.
    """

    umask: int
    limits: dict[str, tuple[int, int]]


def process_limits() -> ProcessLimits:
    """Return this process's umask and resource limits."""
    return ProcessLimits(_get_umask(), {name: resource.getrlimit(rlimit) for name, rlimit in _LIMITS.items()})


def _get_umask() -> int:
    """Return the umask without changing it.

    ``os.umask`` can only read it by setting a new one, so other threads could create files with the wrong permissions.
    """
    pid = os.getpid()
    if (status_fd := _status_fds.get(pid)) is not None and (umask := _read_umask(status_fd)) is not None:
        return umask
    with suppress(FileNotFoundError):
        # Do not close a stale descriptor: the program already closed it, and its number may have been reused.
        status_fd = os.open(_STATUS, os.O_RDONLY)
        if (umask := _read_umask(status_fd)) is not None:
            _status_fds[pid] = status_fd
            return umask
        os.close(status_fd)
    with TemporaryDirectory(prefix="raftctl-") as directory:
        fd = os.open(Path(directory, "file"), os.O_CREAT | os.O_WRONLY, 0o777)
        try:
            return 0o777 & ~os.fstat(fd).st_mode
        finally:
            os.close(fd)


def _read_umask(status_fd: int) -> int | None:
    """Parse the umask from the status file. Return None if it is absent or the descriptor was closed."""
    try:
        match = _UMASK.search(os.pread(status_fd, 4096, 0))
    except OSError:
        return None
    return None if match is None else int(match[1], 8)
