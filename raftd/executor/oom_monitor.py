"""OOM kill detection, which tells an OOM victim from a task that something else killed.

A shell hides a kill inside a pipe, and the kernel only counts kills, so a successful program gets a warning unless
every kill during its run has a known victim. Forcing ``pipefail`` would break ``| head``.
"""

from __future__ import annotations

from raftd.base import capacity
from raftd.executor.config import Clock
from raftd.spec.reasons import Reason, ReasonCode

OOM_WINDOW_MS = 10_000
"""A failure this soon after an OOM kill is attributed to it.

Heartbeats report whether a kill occurred within this window, so it must exceed ``executor.REPORT_POLL_S``.
"""

NO_KILLS = range(0)

_WARNING = (
    "the OOM killer ended a process on this machine while the program ran, so its output may be truncated; "
    "with `set -o pipefail` (bash or zsh), a kill inside a pipe reruns the task"
)
"""Clients find a job's warnings by searching for "OOM killer"."""


class OomMonitor:
    """Polls the kernel's OOM kill counter.

    The counter covers the node's whole cgroup and does not identify the victim, so ``explain`` infers the cause
    from how an attempt died. There is no change notification; call ``killed_recently`` periodically.

    A kill is identified by the counter's value before it. Slots report which kills occurred while a program ran
    (``raftd.slot.attempt.oom_kills``), since raftd learns too late when a program starts and ends.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._kill_count = capacity.count_oom_kills()
        self._last_kill_ms: int | None = None
        self._first_recent_kill = self._kill_count
        # One per victim, with the earliest kill that may have hit it instead. A program of any age may ask about them.
        self._claimed_kills: dict[int, int] = {}

    def killed_recently(self) -> bool:
        """Return whether the OOM killer ran within the last ``OOM_WINDOW_MS``."""
        now_ms = self._clock()
        try:
            kill_count = capacity.count_oom_kills()
        except OSError:  # out of descriptors or memory; the next call sees any kill
            kill_count = self._kill_count
        if not self._is_recent(now_ms):
            self._first_recent_kill = self._kill_count
        if kill_count > self._kill_count:
            self._kill_count, self._last_kill_ms = kill_count, now_ms
        return self._is_recent(now_ms)

    def _is_recent(self, now_ms: int) -> bool:
        return self._last_kill_ms is not None and now_ms - self._last_kill_ms < OOM_WINDOW_MS

    def explain(self, reason: Reason, *, sigkill: bool, kills: range = NO_KILLS) -> Reason:
        """Annotate a failure reason if the OOM killer may have caused it.

        Args:
            sigkill: whether the attempt died from SIGKILL, as an OOM victim would.
            kills: the kills while it ran, if it is a program.
        """
        is_recent = self.killed_recently()
        if sigkill:
            # A shell reports a victim only once the rest of its pipe has finished, which can be much later.
            if reason.code == ReasonCode.EXIT_STATUS and (kill := self._find_unclaimed(kills)) is not None:
                self._claimed_kills[kill] = kills.start
                return reason.wrapped(ReasonCode.OUT_OF_MEMORY)
            if (kill := self._find_unclaimed(range(self._first_recent_kill, self._kill_count))) is not None:
                self._claimed_kills[kill] = kill
                return reason.wrapped(ReasonCode.OUT_OF_MEMORY)
        if not is_recent:
            return reason
        return reason.with_note("(the OOM killer just ran on this machine)", " ").with_fields(
            oom_killer="true"
        )

    def warning_for(self, kills: range) -> Reason | None:
        """Return a warning for a program that succeeded during these kills, unless each has a known victim.

        The warning claims no kill, because any program that was running may have been hit.
        """
        first_kill, kill = kills.start, kills.stop - 1
        while kill >= first_kill:
            if kill not in self._claimed_kills:
                return Reason.of(ReasonCode.UNEXPLAINED_OOM_KILL, _WARNING)
            # Its victim is certain only if the earlier kills that may have hit that victim are explained too.
            first_kill = min(first_kill, self._claimed_kills[kill])
            kill -= 1
        return None

    def _find_unclaimed(self, kills: range) -> int | None:
        """Return the latest of these kills that no attempt has been matched with."""
        return next((kill for kill in reversed(kills) if kill not in self._claimed_kills), None)
