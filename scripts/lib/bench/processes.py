"""Which processes a process has started, and how much CPU time and memory they use (Linux)."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path


def _fields(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name; the first is the state."""
    return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()


def descendants(pid: int) -> list[int]:
    """Return the ids of the processes that a process has started, directly or through others."""
    children: defaultdict[int, list[int]] = defaultdict(list)
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                children[int(_fields(int(entry.name))[1])].append(int(entry.name))
            except OSError:  # the process has ended
                continue
    found: list[int] = []
    waiting = [pid]
    while waiting:
        below = children[waiting.pop()]
        found += below
        waiting += below
    return found


def cpu_ms(pids: Iterable[int]) -> float:
    """Return how much CPU time these processes have used; those that have ended count as 0."""
    ticks = 0
    for pid in pids:
        try:
            fields = _fields(pid)
        except OSError:
            continue
        ticks += int(fields[11]) + int(fields[12])
    return 1000 * ticks / os.sysconf("SC_CLK_TCK")


def memory_mib(pid: int) -> float:
    """Return the memory of a process (PSS): a page that n processes share counts as 1/n of a page."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii")
    return next(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Pss:")) / 1024
