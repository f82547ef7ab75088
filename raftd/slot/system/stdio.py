"""Protection of the standard streams and the slot's own descriptors from task code.

A task can close, replace or write to any descriptor in its interpreter; daemonizing libraries close all of them. We
therefore move our descriptors to high numbers and verify them before use. That check runs after every attempt, so it
must be cheap.
"""

from __future__ import annotations

import faulthandler
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from raftd.slot.system import fds, syscalls


class ReservedFd:
    """A descriptor that is moved to a high number, out of the way of tasks.

    Attributes:
        fd: the new number. The original descriptor is closed.
    """

    def __init__(self, fd: int) -> None:
        self.fd = fds.move_to_high_fd(fd)
        self.file_id = _file_id(self.fd)

    @property
    def intact(self) -> bool:
        """Whether the descriptor is open and still refers to the same file."""
        return _file_id(self.fd) == self.file_id


_backups: dict[int, ReservedFd] = {}
"""Backups of descriptors 0, 1 and 2, for ``restore_descriptor``."""

_placeholders: dict[int, object] = {}
"""The file identity of each placeholder descriptor. A mismatch means that a task has closed it."""


def set_up_stdio() -> None:
    """Enable line buffering, escape unencodable characters and back up the standard descriptors."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True, errors="backslashreplace")
    for fd in (0, 1, 2):
        _backups[fd] = ReservedFd(os.dup(fd))
    faulthandler.enable()


@contextmanager
def redirect_to_pipes() -> Iterator[list[int]]:
    """Redirect stdout, stderr and their backups to new pipes. Yield the read ends and close them on exit."""
    readers = []
    for fd in (1, 2):
        reader, writer = os.pipe()
        readers.append(reader)
        os.close(_backups[fd].fd)
        _backups[fd] = ReservedFd(writer)
        restore_descriptor(fd)
    yield readers
    for reader in readers:
        os.close(reader)


def stderr_backup() -> ReservedFd:
    """Return a descriptor for stderr that is unaffected if a task redirects descriptor 2."""
    return _backups[2]


def open_placeholders(*fds: int) -> None:
    """Open /dev/null on the descriptors from which the slot has moved its sockets and lock.

    This makes stray writes to them harmless. They also serve as canaries for ``are_descriptors_intact``: a task that
    closes them has probably closed others too, and the Python objects that own those would later close descriptors that
    the next task has reused.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for fd in fds:
        if fd != null:
            os.dup2(null, fd, inheritable=False)
        _placeholders[fd] = _file_id(fd)
    if null not in fds:
        os.close(null)


def task_fds() -> set[int]:
    """Return the descriptors needed to run tasks: the standard streams, their backups and the placeholders."""
    return {0, 1, 2, *_placeholders, *(backup.fd for backup in _backups.values())}


def restore_descriptor(fd: int) -> None:
    """Restore a standard descriptor from its backup, or from /dev/null if a task closed the backup too."""
    try:
        os.dup2(_backups[fd].fd, fd)
        os.set_blocking(fd, True)  # Node.js, for example, leaves pipes non-blocking
        return
    except OSError:
        pass
    null = os.open(os.devnull, os.O_RDWR)
    if null != fd:
        os.dup2(null, fd)
        os.close(null)


def are_descriptors_intact() -> bool:
    """Return whether the slot's descriptors are intact, so that this process can run another task.

    Only one low and one high descriptor are sampled, which takes 2 us. That usually suffices, because tasks tend to
    close whole ranges, as in ``os.closerange(3, 1024)``. ``restore_stdio`` has already handled descriptors 0 to 2.
    """
    low_fd = max(_placeholders, default=-1)
    return _backups[2].intact and _file_id(low_fd) == _placeholders.get(low_fd)


def _file_id(fd: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(fd)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def restore_stdio() -> None:
    """Restore stdin, stdout and stderr, which a task may have closed, replaced or redirected."""
    syscalls.flush_c_stdout()
    for name, fd in (("stdout", 1), ("stderr", 2)):
        stream = getattr(sys, f"__{name}__")
        # Order matters. If the task wrapped the stream, this assignment finalizes the wrapper, which may close the
        # original. The flush below detects that, and we reopen the stream.
        setattr(sys, name, stream)
        try:
            stream.flush()
        except ValueError:  # closed, or detached from its buffer
            raw = io.FileIO(fd, "w", closefd=False)
            stream = io.TextIOWrapper(
                io.BufferedWriter(raw), "utf-8", "backslashreplace", line_buffering=True
            )
            setattr(sys, f"__{name}__", stream)
            setattr(sys, name, stream)
        except OSError:
            restore_descriptor(fd)
            # The task had redirected the stream, e.g. to a full disk. Flush the rest to the restored descriptor.
            stream.flush()
        restore_descriptor(fd)
    restore_descriptor(0)


def has_unread_output() -> bool:
    """Return whether stdout or stderr may hold output that raftd has not read yet."""
    try:
        return not syscalls.LINUX or fds.unread_bytes(1) > 0 or fds.unread_bytes(2) > 0
    except OSError:
        # The task closed a stream and its backup, so the descriptor now refers to /dev/null.
        return True
