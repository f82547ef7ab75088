"""Process trees, CPU time and memory use, read from /proc."""

from __future__ import annotations

import ctypes
import os
import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36
_SAMPLE_INTERVAL_S = 0.1

# Positions in the result of `_read_stat`; see proc_pid_stat(5).
_PARENT_PID = 1
_CPU_TICKS = slice(11, 13)  # utime and stime
_CPU_TICKS_WITH_CHILDREN = slice(11, 15)  # also cutime and cstime
_RESIDENT_PAGES = 21


def _read_stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name; the first is the state."""
    return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()


def descendants(pid: int) -> list[int]:
    """Return the pids of all descendants of a process."""
    children: defaultdict[int, list[int]] = defaultdict(list)
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                parent = int(_read_stat(int(entry.name))[_PARENT_PID])
            except OSError:  # the process has exited
                continue
            children[parent].append(int(entry.name))

    pids: list[int] = []
    stack = [pid]
    while stack:
        child_pids = children[stack.pop()]
        pids += child_pids
        stack += child_pids
    return pids


def cpu_ms(pids: Iterable[int]) -> float:
    """Return the total CPU time of these processes, ignoring any that have exited."""
    ticks = 0
    for pid in pids:
        try:
            fields = _read_stat(pid)
        except OSError:
            continue
        ticks += sum(map(int, fields[_CPU_TICKS]))
    return 1000 * ticks / os.sysconf("SC_CLK_TCK")


def memory_mib(pid: int) -> float:
    """Return the proportional set size (PSS), which divides shared pages among the processes that map them."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii")
    return next(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Pss:")) / 1024


def resident_mib(pid: int) -> float:
    """Return the resident set size (RSS). Unlike the PSS, it does not depend on which other processes are running."""
    return int(_read_stat(pid)[_RESIDENT_PAGES]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def count_descriptors(pid: int) -> int:
    """Return the number of open file descriptors."""
    return len(os.listdir(f"/proc/{pid}/fd"))


def adopt_orphans() -> None:
    """Become a subreaper, so that daemons started from this process remain its descendants."""
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")


class Meter:
    """A context manager that measures this process and its descendants.

    Attributes:
        usage: ``wall_ms``, ``cpu_ms`` and ``peak_mib``, set on exit. Memory is the sampled sum of resident set sizes.
            That counts shared pages repeatedly, but reading the PSS is slow enough to distort the times.
    """

    def __init__(self) -> None:
        self.usage: dict[str, int] = {}
        self._stopped = threading.Event()
        self._sampler = threading.Thread(target=self._sample_until_stopped)
        self._proc_entries: list[str] = []
        self._pids: list[int] = []
        self._peak_pages = 0

    def __enter__(self) -> None:
        self._start_ticks = self._sample()
        self._sampler.start()
        self._start_s = time.monotonic()

    def __exit__(self, *_: object) -> None:
        elapsed_s = time.monotonic() - self._start_s
        self._stopped.set()
        self._sampler.join()
        ticks = self._sample() - self._start_ticks
        self.usage = {
            "wall_ms": round(1000 * elapsed_s),
            "cpu_ms": 1000 * ticks // os.sysconf("SC_CLK_TCK"),
            "peak_mib": self._peak_pages * os.sysconf("SC_PAGE_SIZE") // 2**20,
        }

    def _sample_until_stopped(self) -> None:
        while not self._stopped.wait(_SAMPLE_INTERVAL_S):
            self._sample()

    def _sample(self) -> int:
        """Update the memory peak and return the CPU ticks used so far, including those of exited children."""
        if (entries := os.listdir("/proc")) != self._proc_entries:
            self._proc_entries = entries
            self._pids = [os.getpid(), *descendants(os.getpid())]
        ticks = pages = 0
        for pid in self._pids:
            try:
                fields = _read_stat(pid)
            except OSError:  # the process has exited
                continue
            ticks += sum(map(int, fields[_CPU_TICKS_WITH_CHILDREN]))
            pages += int(fields[_RESIDENT_PAGES])
        self._peak_pages = max(self._peak_pages, pages)
        return ticks
