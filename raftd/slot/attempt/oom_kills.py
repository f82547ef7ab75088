"""Records which OOM kills occur while a task runs. ``raftd.executor.oom_monitor`` draws the conclusions."""

from __future__ import annotations

import math
import os
import resource
import time
from contextlib import suppress

from raftd.base import capacity
from raftd.slot.attempt.attempt_link import AttemptLink
from raftd.slot.attempt.leftovers import list_children
from raftd.slot.protocol.frames import OomQuery, OomResponse, RunRequest
from raftd.spec.reasons import Reason, ReasonCode
from raftd.tasks.python.reporting import call_warnings

VICTIM_WAIT_MS = 1_000
"""How long a slot delays a success after an OOM kill, so that a victim in another slot is reported first."""

_MAX_AGE_S = 0.005
_STOP_POLL_S = 0.01


class OomKillCounter:
    """Reads the kernel's OOM kill counter. Back-to-back programs share the reading between them."""

    def __init__(self) -> None:
        self._count: int | None = None
        self._start_count: int | None = None
        self._read_at_s = -math.inf

    def start(self) -> None:
        """Mark the start of a program."""
        if time.monotonic() - self._read_at_s > _MAX_AGE_S:
            self._read()
        self._start_count = self._count

    def finish(self) -> tuple[int, int] | None:
        """Return the counter's values at ``start`` and now, or None if there was no kill in between."""
        self._read()
        if self._start_count is None or self._count is None or self._count <= self._start_count:
            return None
        return self._start_count, self._count

    def _read(self) -> None:
        with suppress(OSError):  # out of descriptors or memory; the next reading sees any kill
            self._count, self._read_at_s = capacity.count_oom_kills(), time.monotonic()


class ChildOomKillCounter(OomKillCounter):
    """Counts the kills that may have hit a call's child processes. Short calls without any share one reading."""

    def __init__(self) -> None:
        super().__init__()
        self._usage = resource.getrusage(resource.RUSAGE_CHILDREN)

    def finish(self) -> tuple[int, int] | None:
        """See `OomKillCounter.finish`."""
        previous_usage, self._usage = self._usage, resource.getrusage(resource.RUSAGE_CHILDREN)
        if self._usage != previous_usage:  # the call has reaped a child
            return super().finish()
        if time.monotonic() - self._read_at_s <= _MAX_AGE_S:
            return None
        kills = super().finish()
        return kills if kills and list_children() else None


def warn_caller(link: AttemptLink, request: RunRequest, kills: tuple[int, int]) -> Reason | None:
    """Warn about the kills during a call and return the warning, unless each has a known victim."""
    deadline_s = time.monotonic() + VICTIM_WAIT_MS / 1000
    while not link.stops.stopped and time.monotonic() < deadline_s:
        time.sleep(_STOP_POLL_S)
        link.stops.poll_stop()
    if link.channel.intact and link.channel.send(OomQuery(kills)):
        response = link.channel.wait_for(OomResponse)
        if response is not None and response.are_victims_known:
            return None
    text = (
        "the OOM killer ended a process on this machine while the call ran child processes, so their output may be "
        "truncated; with `set -o pipefail` (bash or zsh), a kill inside a pipe fails the command"
    )
    # Nodes in one cgroup see the same kills.
    counter_id = capacity.find_oom_counter().stat().st_ino
    call_warnings.print_and_warn_once(
        f"OOM kill {os.uname().nodename}/{counter_id}/{kills[1]}",
        f"t{request.task_id}: {text}\ntry: check the output of this call, and of those that ran beside it",
    )
    return Reason.of(ReasonCode.UNEXPLAINED_OOM_KILL, text)
