"""CPU time and memory use of processes, read from /proc."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

# Positions in the result of `_read_stat`; see proc_pid_stat(5).
_CPU_TICKS = slice(11, 13)  # utime and stime
_TOTAL_TICKS = slice(11, 15)  # also those of the children that it has reaped
_RESIDENT_PAGES = 21


def _read_stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name; the first is the state."""
    return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()


def list_pids() -> list[int]:
    """Return all processes in this PID namespace."""
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def cpu_ms(pids: Iterable[int], *, with_reaped: bool = False) -> float:
    """Return the total CPU time of these processes, ignoring any that have exited.

    Args:
        with_reaped: include their descendants that have exited.
    """
    ticks = 0
    for pid in pids:
        try:
            fields = _read_stat(pid)
        except OSError:
            continue
        ticks += sum(map(int, fields[_TOTAL_TICKS if with_reaped else _CPU_TICKS]))
    return 1000 * ticks / os.sysconf("SC_CLK_TCK")


def memory_mib(pid: int) -> float:
    """Return the proportional set size (PSS), which divides shared pages among the processes that map them."""
    try:
        rollup = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii")
    except (FileNotFoundError, ProcessLookupError):  # the process has exited
        return 0.0
    return next(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Pss:")) / 1024


def resident_mib(pid: int) -> float:
    """Return the resident set size (RSS). Unlike the PSS, it does not depend on which other processes are running."""
    return int(_read_stat(pid)[_RESIDENT_PAGES]) * os.sysconf("SC_PAGE_SIZE") / 2**20
