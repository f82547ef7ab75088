"""The umask and the resource limits of this process, which tasks on the same machine get, too."""

from __future__ import annotations

import os
import re
import resource
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

_LIMITS = {
    name: limit_id
    for name, limit_id in vars(resource).items()
    # Slots use RLIMIT_RTTIME themselves.
    if name.startswith("RLIMIT_") and name != "RLIMIT_RTTIME"
}

_STATUS = "/proc/self/status"  # only Linux has it
_UMASK = re.compile(rb"^Umask:\s*(\d+)", re.MULTILINE)

_status_fds: dict[int, int] = {}
"""The descriptor of `_STATUS`, which each call of a function reads. By process id: a fork must open its own file."""


class ProcessLimits(NamedTuple):
    """What a process passes to its children.

    Attributes:
        umask: the permissions that new files do not get.
        limits: the resource limits (``ulimit``), as (soft, hard) by name, such as ``RLIMIT_NOFILE``.
    """

    umask: int
    limits: dict[str, tuple[int, int]]


def process_limits() -> ProcessLimits:
    """Return the umask and the limits of this process."""
    return ProcessLimits(
        _get_umask(), {name: resource.getrlimit(limit_id) for name, limit_id in _LIMITS.items()}
    )


def _get_umask() -> int:
    """Return the umask without changing it.

    ``os.umask`` returns it, too, but sets a new one. Until the old one is set again, other threads would create files
    with wrong permissions.
    """
    pid = os.getpid()
    if (status_fd := _status_fds.get(pid)) is not None and (umask := _read_umask(status_fd)) is not None:
        return umask
    with suppress(FileNotFoundError):
        # Do not close the earlier descriptor: the program has closed it, and its number may belong to another file now.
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
    """Return the umask in an open file; None if it has none, or was closed."""
    try:
        match = _UMASK.search(os.pread(status_fd, 4096, 0))
    except OSError:
        return None
    return None if match is None else int(match[1], 8)
