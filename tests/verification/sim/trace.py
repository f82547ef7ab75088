"""Run trace: an event log, its hash, and coverage counters for rare events."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from hashlib import blake2b

EXPECTED_EVENTS = (
    "acknowledged submissions",
    "answer lost",
    "attempt crashed",
    "blob damaged",
    "blob deleted",
    "blob handed over",
    "busy slot killed",
    "arrays paired",
    "attempt failed",
    "cancelled while running",
    "cancelled with its dependency",
    "configuration changed",
    "cut both ways",
    "cut one way",
    "damage refused",
    "dedup hit",
    "dedup hit after failover",
    "delay passed",
    "depended on an ended task",
    "dependent requeued",
    "disk full",
    "disk has no room",
    "disk lost",
    "disk has room again",
    "disk stall unseated a leader",
    "duplicate delivered",
    "end of a process noticed",
    "figure 8",
    "follower read",
    "fsync failed",
    "graph accepted",
    "incarnation given up",
    "interpreter died",
    "interrupted roll",
    "interrupted snapshot",
    "job retried",
    "joint configuration",
    "labels set",
    "leader elected",
    "leader removed",
    "leader stopped early",
    "leadership transferred",
    "lease ended during an attempt",
    "lost before its turn",
    "lost end refused",
    "member added",
    "member removed",
    "merged submissions",
    "message dropped",
    "no quorum unseated a leader",
    "node cordoned",
    "node draining",
    "node lost",
    "node ready",
    "outcome unknown",
    "output file returned",
    "pause",
    "power lost everywhere",
    "process killed",
    "promoted",
    "purge refused",
    "purged",
    "queue full",
    "queue timeout",
    "quota refused",
    "ran after a failure",
    "ran after its dependencies",
    "read after failover",
    "read confirmed",
    "reordered",
    "replay delivered",
    "required label found",
    "prefetched",
    "needs met",
    "new task placed at once",
    "retry spanned a failover",
    "retry spanned entries",
    "run timeout",
    "same id, other dependencies",
    "same id, other request",
    "schedule fired",
    "schedule skipped",
    "segment rolled",
    "settings refused",
    "settings set",
    "several slots occupied",
    "slot killed with attempts in its queue",
    "slot went on while its queue was taken back",
    "snapshot installed",
    "snapshot taken",
    "stale token refused",
    "started from a compacted log",
    "started from a snapshot",
    "states compared",
    "stopped by a drain",
    "stopped gracefully",
    "node stopped",
    "task retried",
    "tasks paused",
    "torn tail",
    "truncated one entry",
    "truncated two or more entries",
    "unsynced write survived",
    "wall clock jumped",
    "retracted",
    "write in progress at a crash",
)
"""Events that must happen in a long campaign. If a counter stays at zero, that case was not tested."""


class Trace:
    """Logs a run's notable events, and counts rare ones.

    Args:
        now_s: returns the simulated time.
        sink: optional callback that receives each line.
    """

    def __init__(self, now_s: Callable[[], float], sink: Callable[[str], None] | None = None) -> None:
        self._now_s = now_s
        self._sink = sink
        self._hash = blake2b(digest_size=16)
        self.counters: Counter[str] = Counter()
        self.line_count = 0

    @property
    def has_sink(self) -> bool:
        """Whether lines are passed to a sink."""
        return self._sink is not None

    def log(self, event: str) -> None:
        """Append a timestamped line."""
        line = f"{self._now_s():.6f} {event}"
        self._hash.update(line.encode())
        self._hash.update(b"\n")
        self.line_count += 1
        if self._sink is not None:
            self._sink(line)

    def count(self, event: str, times: int = 1) -> None:
        """Count a rare event."""
        self.counters[event] += times

    def digest(self) -> str:
        """Return the hash of all lines so far."""
        return self._hash.hexdigest()
