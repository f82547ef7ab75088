"""Notices when this machine has run out of memory, so that users learn why their task was killed."""

from __future__ import annotations

from raftd.executor.config import Clock
from raftd.slot import syscalls

RECENT_MS = 10_000
"""If an attempt ends within this time after the kernel has killed a process, assume that the kill ended the attempt.

Each heartbeat tells the leader whether there was a kill within this time. So this must be longer than the heartbeat
interval: otherwise the leader could miss a kill.
"""


class OomMonitor:
    """Notices when the kernel kills processes on this machine for lack of memory.

    The kernel only counts these kills. The count is for the whole machine, containers included, and does not say which
    process was killed. So ``explain`` concludes from the end of an attempt whether this was the cause.

    ``killed_recently`` must be called regularly, because the kernel does not tell when the count has changed.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._kill_count = syscalls.count_oom_kills()
        self._last_kill_ms: int | None = None

    def killed_recently(self) -> bool:
        """Return whether the kernel has killed a process for lack of memory in the last 10 s."""
        now_ms, kill_count = self._clock(), syscalls.count_oom_kills()
        if kill_count > self._kill_count:
            self._kill_count, self._last_kill_ms = kill_count, now_ms
        return self._last_kill_ms is not None and now_ms - self._last_kill_ms < RECENT_MS

    def explain(self, reason: str, *, sigkill: bool) -> str:
        """Return the reason of a failure. If the machine has just run out of memory, the text says so.

        Args:
            sigkill: whether SIGKILL has ended the attempt, as it does if the kernel lacks memory.
        """
        if not self.killed_recently():
            return reason
        if sigkill:
            return f"killed for lack of memory: {reason}"
        return f"{reason} (the kernel has just killed processes on this machine for lack of memory)"
