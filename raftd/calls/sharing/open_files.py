"""The files that this process has open or mapped."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Container
from contextlib import suppress

ANY_ACCESS = os.O_RDONLY, os.O_WRONLY, os.O_RDWR
WRITE_ACCESS = os.O_WRONLY, os.O_RDWR


def find_open_inodes(access_modes: Container[int]) -> set[int]:
    """Return the inodes that are open with one of these access modes or, on Linux, mapped for writing."""
    inodes = set()
    with suppress(OSError):  # the system has no such directory
        for fd in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):  # just closed
                if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE in access_modes:
                    inodes.add(os.fstat(fd).st_ino)
    with suppress(OSError), open("/proc/self/maps", "rb") as file:
        if b" rw-s " in (text := file.read()):
            inodes.update(int(line.split()[4]) for line in text.splitlines() if b" rw-s " in line)
    return inodes
