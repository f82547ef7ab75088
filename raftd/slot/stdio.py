"""Protects stdin, stdout, stderr and the other descriptors of a slot's processes from what tasks do to them.

A task can close, replace or write to any descriptor of its interpreter. For example, libraries that turn a process into
a daemon close all of them. So the interpreter's own descriptors have high numbers, and each is checked before it is
used. This happens after each attempt, so it must be cheap.
"""

from __future__ import annotations

import faulthandler
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from raftd.slot import syscalls


class ReservedFd:
    """A descriptor that belongs to the slot, not to a task.

    Args:
        fd: the descriptor. It is moved to a high number.

    Attributes:
        fd: the new number.
    """

    def __init__(self, fd: int) -> None:
        self.fd = syscalls.move_to_high_fd(fd)
        self.file = _identify_file(self.fd)

    @property
    def intact(self) -> bool:
        """Whether the descriptor is open and still refers to the same file."""
        return _identify_file(self.fd) == self.file


_stdio: dict[int, ReservedFd] = {}
"""Copies of the descriptors 0, 1 and 2, from which ``restore_descriptor`` restores them."""

_placeholders: dict[int, object] = {}
"""The descriptors that ``open_placeholders`` has opened: for each descriptor number, the identity of its file. If the
number refers to another file now, or to none, a task has closed the descriptor."""


def set_up_stdio() -> None:
    """Write output line by line, escape characters that cannot be encoded, and save stdin, stdout and stderr."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True, errors="backslashreplace")
    for fd in (0, 1, 2):
        _stdio[fd] = ReservedFd(os.dup(fd))
    faulthandler.enable()


@contextmanager
def use_new_pipes() -> Iterator[list[int]]:
    """Replace stdout and stderr, and their copies, by new pipes. Yield the read ends, and close them afterwards."""
    readers = []
    for fd in (1, 2):
        reader, writer = os.pipe()
        readers.append(reader)
        os.close(_stdio[fd].fd)
        _stdio[fd] = ReservedFd(writer)
        restore_descriptor(fd)
    yield readers
    for reader in readers:
        os.close(reader)


def open_placeholders(*fds: int) -> None:
    """Open /dev/null at these numbers, which must be free.

    The slot has moved its socket and its lock from these numbers to higher ones. A task that writes to the old numbers
    now does no harm. If a task closes them, ``are_descriptors_intact`` sees it. Such a task has probably closed other
    descriptors, too. Python objects that still use those would close them again later, when the next task may already
    have opened files with the same numbers.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for fd in fds:
        if fd != null:
            os.dup2(null, fd, inheritable=False)
        _placeholders[fd] = _identify_file(fd)
    if null not in fds:
        os.close(null)


def task_fds() -> set[int]:
    """Return the descriptors that a process needs to run tasks: stdin, stdout, stderr, their copies, and others."""
    return {0, 1, 2, *_placeholders, *(copy.fd for copy in _stdio.values())}


def restore_descriptor(fd: int) -> None:
    """Restore stdin, stdout or stderr from its copy; use /dev/null if a task has closed the copy, too."""
    try:
        os.dup2(_stdio[fd].fd, fd)
        os.set_blocking(fd, True)  # Node.js, for example, leaves pipes non-blocking
        return
    except OSError:
        pass
    null = os.open(os.devnull, os.O_RDWR)
    if null != fd:
        os.dup2(null, fd)
        os.close(null)


def are_descriptors_intact() -> bool:
    """Return whether all descriptors of the slot are intact, so that another task can run in this process.

    Check only one low and one high number, which takes 2 us. That is usually enough: a task that closes descriptors of
    the slot usually closes all of them, for example with ``os.closerange(3, 1024)``. ``restore_stdio`` has already
    restored the descriptors 0 to 2.
    """
    low = max(_placeholders, default=-1)
    return _stdio[2].intact and _identify_file(low) == _placeholders.get(low)


def _identify_file(fd: int) -> tuple[int, int] | None:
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
        # The task may have replaced ``sys.stdout`` by an object that wraps the original stream. The next line makes
        # Python delete that object, which can close the original stream. The flush below then fails, and the stream is
        # opened again. So the order of the two lines matters.
        setattr(sys, name, stream)
        try:
            stream.flush()
        except ValueError:  # the stream is closed, or detached from its buffer
            raw = io.FileIO(fd, "w", closefd=False)
            stream = io.TextIOWrapper(
                io.BufferedWriter(raw), "utf-8", "backslashreplace", line_buffering=True
            )
            setattr(sys, f"__{name}__", stream)
            setattr(sys, name, stream)
        except OSError:
            restore_descriptor(fd)
            # The task had redirected this stream, for example to a full disk. Write the rest to the slot's own output.
            stream.flush()
        restore_descriptor(fd)
    restore_descriptor(0)


def has_unread_output() -> bool:
    """Return whether stdout or stderr contain output that raftd has not read; True if that is unknown."""
    try:
        return not syscalls.LINUX or syscalls.unread_bytes(1) > 0 or syscalls.unread_bytes(2) > 0
    except OSError:
        # The task has closed stdout or stderr and its backup copy, so ``restore_descriptor`` has opened /dev/null.
        return True
