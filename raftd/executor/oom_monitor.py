"""OOM kill detection, which tells an OOM victim from a task that something else killed."""

from __future__ import annotations

from raftd.base import capacity
from raftd.base.reasons import Reason, ReasonCode
from raftd.executor.config import Clock

OOM_WINDOW_MS = 10_000
"""A failure this soon after an OOM kill is attributed to it.

Heartbeats report whether a kill occurred within this window, so it must exceed the heartbeat interval.
"""


class OomMonitor:
    """Polls the kernel's OOM kill counter.

    The counter covers the node's whole cgroup and does not identify the victim, so ``explain`` infers the cause
    from how an attempt died. There is no change notification; call ``killed_recently`` periodically.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._kill_count = capacity.count_oom_kills()
        self._last_kill_ms: int | None = None
        self._unclaimed_kills = 0  # recent kills that no attempt has been matched with

    def killed_recently(self) -> bool:
        """Return whether the OOM killer ran within the last ``OOM_WINDOW_MS``."""
        now_ms = self._clock()
        try:
            kill_count = capacity.count_oom_kills()
        except OSError:  # out of descriptors or memory; the next call sees any kill
            kill_count = self._kill_count
        if not self._is_recent(now_ms):
            self._unclaimed_kills = 0
        if kill_count > self._kill_count:
            self._unclaimed_kills += kill_count - self._kill_count
            self._kill_count, self._last_kill_ms = kill_count, now_ms
        return self._is_recent(now_ms)

    def _is_recent(self, now_ms: int) -> bool:
        return self._last_kill_ms is not None and now_ms - self._last_kill_ms < OOM_WINDOW_MS

    def explain(self, reason: Reason, *, sigkill: bool) -> Reason:
        """Annotate a failure reason if the OOM killer ran recently.

        Args:
            sigkill: whether the attempt died from SIGKILL, as an OOM victim would.
        """
        if not self.killed_recently():
            return reason
        if sigkill and self._unclaimed_kills:
            self._unclaimed_kills -= 1
            return reason.wrapped(ReasonCode.OUT_OF_MEMORY)
        return reason.with_note("(the OOM killer just ran on this machine)", " ").with_fields(
            oom_killer="true"
        )
