"""Warns a caller about OOM kills that may have hit a call's child processes."""

from __future__ import annotations

import os
import resource
import time

from raftd.base import capacity
from raftd.calls.reporting import call_warnings
from raftd.slot.attempt.attempt_link import AttemptLink
from raftd.slot.attempt.leftovers import list_children
from raftd.slot.attempt.oom_kills import MAX_READING_AGE_S, VICTIM_WAIT_MS, OomKillCounter
from raftd.slot.protocol.frames import OomQuery, OomResponse, RunRequest
from raftd.spec.reasons import Reason, ReasonCode

_STOP_POLL_S = 0.01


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
        if time.monotonic() - self._read_at_s <= MAX_READING_AGE_S:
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
