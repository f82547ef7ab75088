"""Process trees, CPU time and memory use, read from /proc."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path


def _read_stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name; the first is the state."""
    return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()


def descendants(pid: int) -> list[int]:
    """Return the pids of all descendants of a process."""
    children: defaultdict[int, list[int]] = defaultdict(list)
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                children[int(_read_stat(int(entry.name))[1])].append(int(entry.name))
            except OSError:  # the process has exited
                continue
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
        ticks += int(fields[11]) + int(fields[12])
    return 1000 * ticks / os.sysconf("SC_CLK_TCK")


def memory_mib(pid: int) -> float:
    """Return the proportional set size (PSS), which divides shared pages among the processes that map them."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii")
    return next(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Pss:")) / 1024
