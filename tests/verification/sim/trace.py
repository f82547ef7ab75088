"""Run trace: an event log, its hash, and coverage counters for rare events."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from hashlib import blake2b

EXPECTED_EVENTS = (
    "acknowledged submissions",
    "response dropped",
    "attempt crashed",
    "blob corrupted",
    "blob deleted",
    "blob handed off",
    "busy slot killed",
    "arrays paired",
    "attempt failed",
    "cancelled while running",
    "cancelled with its dependency",
    "configuration changed",
    "two-way partition",
    "one-way partition",
    "corruption detected",
    "dedup hit",
    "dedup hit after failover",
    "delay passed",
    "depended on an ended task",
    "dependent requeued",
    "disk full",
    "storage blocked on full disk",
    "disk lost",
    "storage unblocked",
    "step-down after disk stall",
    "duplicate delivered",
    "peer exit detected",
    "figure 8",
    "follower read",
    "fsync failed",
    "graph accepted",
    "incarnation advanced",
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
    "lease expired during attempt",
    "lost before its turn",
    "lost log tail detected",
    "member added",
    "member removed",
    "merged submissions",
    "message dropped",
    "step-down without quorum",
    "node cordoned",
    "node draining",
    "node lost",
    "node ready",
    "outcome unknown",
    "output file returned",
    "pause",
    "cluster-wide power loss",
    "process killed",
    "promoted",
    "purge refused",
    "purged",
    "queue full",
    "queue timeout",
    "uncommitted limit hit",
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
    "request id reused with other dependencies",
    "same id, other request",
    "schedule fired",
    "schedule skipped",
    "segment rolled",
    "settings refused",
    "settings set",
    "several slots occupied",
    "slot killed with queued attempts",
    "slot raced with queue drain",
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
    "crash during write",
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
