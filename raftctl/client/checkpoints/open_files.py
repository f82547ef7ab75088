"""The files that a task has open while it saves or restores."""

from __future__ import annotations

import ctypes
import fcntl
import gc
import glob
import io
import os
import stat
import sys
import termios
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_DRAIN_TIMEOUT_S = 2.0
_DRAIN_POLL_S = 0.005


def flush_open_files() -> None:
    """Flush stdout, and what Python and C have buffered for this process's files."""
    for stream in (sys.stdout, sys.__stdout__):
        if stream is not None and not getattr(stream, "closed", False):
            stream.flush()
    ctypes.CDLL(None).fflush(None)
    for fd in (1, 2):
        drain_pipe(fd)
    # Searching the heap takes 30 ms per million objects, so most saves skip it.
    if descriptors := {fd for fd, _ in iter_writable_files()}:
        kinds = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
        for file in [item for item in gc.get_objects() if issubclass(type(item), kinds)]:
            with suppress(ValueError, AttributeError):  # it is closed, or has no descriptor
                if file.fileno() in descriptors:
                    file.flush()


def drain_pipe(fd: int) -> None:
    """Wait briefly until a pipe's reader, such as ``tee -a log``, has taken what this process has written."""
    deadline_s = time.monotonic() + _DRAIN_TIMEOUT_S
    with suppress(OSError):  # it is closed
        if stat.S_ISFIFO(os.fstat(fd).st_mode):
            while any(fcntl.ioctl(fd, termios.FIONREAD, bytes(4))) and time.monotonic() < deadline_s:
                time.sleep(_DRAIN_POLL_S)


def iter_writable_files() -> Iterator[tuple[int, os.stat_result]]:
    """Yield the descriptor and status of each regular file that this process has open for writing."""
    for fd in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # just closed
            access = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE
            if access != os.O_RDONLY and stat.S_ISREG((status := os.fstat(fd)).st_mode) and status.st_nlink:
                yield fd, status


def find_mapped_files(root: Path) -> set[bytes]:
    """Return the relative paths that any process has mapped for writing, which changes no timestamp (Linux only)."""
    prefix, paths = bytes(root) + b"/", set()
    for maps in glob.glob("/proc/[0-9]*/maps"):
        with suppress(OSError):  # it has exited, or belongs to another user
            if prefix in (text := Path(maps).read_bytes()):
                paths |= {line.partition(prefix)[2] for line in text.splitlines() if b" rw-s " in line}
    return paths
