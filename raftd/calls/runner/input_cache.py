"""An interpreter's in-memory cache of the input blobs that consecutive attempts share, such as a large array.

raftd hashes a blob's file before every use, which costs more than many calls do. The cache holds the verified bytes,
not the unpickled objects, so each call still gets its own copy.

Copy-on-write mappings would work only for arrays on Linux, and are slower if a call touches all the data.
"""

from __future__ import annotations

import io
import mmap
import os
import resource
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Any

from raftd.base import capacity
from raftd.slot.system import syscalls

MAX_BYTES = 256 * 1024 * 1024


def has_spare_memory() -> bool:
    """Return whether the machine has memory to spare, and no rlimit, cgroup or Slurm allocation restricts it."""
    rlimits = {resource.getrlimit(limit)[0] for limit in (resource.RLIMIT_AS, resource.RLIMIT_DATA)}
    return rlimits == {resource.RLIM_INFINITY} and _may_use_all_memory() and not syscalls.is_memory_low()


@cache
def _may_use_all_memory() -> bool:
    return capacity.memory_mib() >= (os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")) >> 20


class InputCache:
    """Caches a blob from the second consecutive attempt that has it, so that single-use inputs cost no memory."""

    def __init__(self, max_bytes: int = MAX_BYTES, is_allowed: Callable[[], bool] = has_spare_memory) -> None:
        self._max_bytes = max_bytes
        self._is_allowed = is_allowed
        self._opened: set[str] = set()  # by the current attempt
        self._shared: set[str] = set()  # with the previous attempt
        # Unlike freed bytes objects, anonymous mappings always return their memory to the OS.
        self._contents: dict[str, mmap.mmap] = {}

    def retain(self, digests: Iterable[str]) -> None:
        """Between attempts, evict everything except the next attempt's inputs."""
        if self._opened or self._shared:
            self._shared = self._opened.intersection(digests) if self._is_allowed() else set()
            self._contents = {key: data for key, data in self._contents.items() if key in self._shared}
            self._opened.clear()

    def open(self, digest: str, fetch: Callable[[str], Path]) -> io.RawIOBase:
        """Open a blob. On a cache miss, ``fetch`` must return a freshly verified file."""
        self._opened.add(digest)
        if digest not in self._contents:
            file = io.FileIO(fetch(digest))
            size_bytes = os.fstat(file.fileno()).st_size
            free_bytes = self._max_bytes - sum(map(len, self._contents.values()))
            if digest not in self._shared or not 0 < size_bytes <= free_bytes:
                return file
            with io.BufferedReader(file) as reader:
                data = mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE)
                if reader.readinto(data) != size_bytes:
                    raise OSError(f"blob {digest[:12]} was truncated while it was being read")
            self._contents[digest] = data
        return _MemoryReader(memoryview(self._contents[digest]))


class _MemoryReader(io.RawIOBase):
    """Reads from a buffer. ``BytesIO`` would copy all of it first."""

    def __init__(self, data: memoryview) -> None:
        self._unread = data

    def readinto(self, buffer: Any) -> int:
        count = min(len(buffer), len(self._unread))
        buffer[:count], self._unread = self._unread[:count], self._unread[count:]
        return count
