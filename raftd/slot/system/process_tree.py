"""Follows an attempt's processes without scanning all of /proc (Linux only).

A process joins a tree only by being created in it, and the kernel allocates pids in ascending order. It therefore
suffices to read the known members, and the pids that were allocated since the last poll.

Each slot polls its own tree, so that enforcing a memory limit does not depend on a responsive raftd.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from raftd.slot.system.proc_table import descendants_in_order, parse_stat

RootFinder = Callable[[Mapping[int, int]], set[int]]
"""Given the parent pids of some processes, returns the roots of an attempt's process trees."""

_ALL_PIDS = range(1, 2**22)

FINAL_PROBE_POLLS = 25
"""A pid is probed in two consecutive polls, and once more after this many.

A process appears in /proc only at the end of its fork, which can stall after it has allocated the pid.
"""

MAX_POLL_GAP_S = 5.0
"""After a longer gap, the pids may have wrapped around unnoticed."""

_LISTED_PIDS_PER_PROBE = 8
"""Probing one pid costs about as much as listing this many in /proc."""


class ProcessTree:
    """The processes of an attempt or an interpreter.

    Args:
        first_pid: its first process, which has just been started.
    """

    def __init__(self, first_pid: int, find_roots: RootFinder, proc: Path = Path("/proc")) -> None:
        self._find_roots = find_roots
        self._proc = proc
        self._members = [first_pid]  # parents first, so that an exit during a poll cannot detach a child
        self._last_pid = first_pid
        self._polled_at_s = time.monotonic()
        self._new_pids: deque[range] = deque([range(0)], maxlen=FINAL_PROBE_POLLS)  # by poll

    def poll(self) -> dict[int, bytes]:
        """Return the ``stat`` (proc(5)) of each process in the tree, by pid."""
        stats = {}
        for pid in dict.fromkeys([*self._members, *self._find_candidates()]):
            if stat := self._read_stat(pid):
                stats[pid] = stat
        parents = {pid: int(parse_stat(stat)[1]) for pid, stat in stats.items()}
        roots = self._find_roots(parents) & stats.keys()
        self._members = [*roots, *descendants_in_order(roots, parents)]
        return {pid: stats[pid] for pid in self._members}

    def _find_candidates(self) -> Sequence[int]:
        """Return the pids that may belong to new processes."""
        last_pid, thread_count = self._read_counters()
        now_s = time.monotonic()
        is_continuous = 0 < self._last_pid <= last_pid and now_s - self._polled_at_s < MAX_POLL_GAP_S
        self._new_pids.append(range(self._last_pid + 1, last_pid + 1) if is_continuous else _ALL_PIDS)
        self._last_pid, self._polled_at_s = last_pid, now_s

        oldest = self._new_pids[0] if len(self._new_pids) == FINAL_PROBE_POLLS else range(0)
        previous, newest = self._new_pids[-2], self._new_pids[-1]
        if (len(oldest) + len(previous) + len(newest)) * _LISTED_PIDS_PER_PROBE <= thread_count:
            return [*oldest, *previous, *newest]
        listed = map(int, filter(str.isdigit, os.listdir(self._proc)))
        return [pid for pid in listed if pid in newest or pid in previous or pid in oldest]

    def _read_counters(self) -> tuple[int, int]:
        """Return the last allocated pid and the machine's thread count. Both are 0 if unknown, as under gVisor."""
        try:
            with open(self._proc / "loadavg", "rb", buffering=0) as file:
                if os.fstat(file.fileno()).st_dev != self._proc.stat().st_dev:
                    return 0, 0  # LXCFS mounts an imitation, which lags by seconds
                *_, threads, last_pid = file.read(128).split()
            return int(last_pid), int(threads.partition(b"/")[2])
        except (OSError, ValueError):
            return 0, 0

    def _read_stat(self, pid: int) -> bytes:
        """Return a process's ``stat``, or nothing if ``pid`` is unused, hidden or a thread."""
        try:
            with open(f"{self._proc}/{pid}/stat", "rb", buffering=0) as file:
                stat = file.read(1024)
        except (FileNotFoundError, ProcessLookupError, PermissionError):
            return b""
        except OSError:  # out of memory or descriptors
            self._last_pid = 0  # the next poll scans everything, and finds the process again
            return b""
        is_thread = bool(stat) and parse_stat(stat)[35] == b"-1"  # only processes have an exit signal
        return b"" if is_thread else stat
