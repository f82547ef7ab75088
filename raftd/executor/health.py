"""Node health: probes the node's own disk, and decides whether a failed attempt is the node's fault.

A node with a broken disk fails tasks quickly, so it is always free and would drain the queue. An I/O error alone proves
nothing, though: one oversized input would disable every node in turn.

See docs/guide/failures.md for the failure policy.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import tempfile
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from raftd.base.backoff import until_next_multiple_s
from raftd.base.durability import sync_directory
from raftd.base.fd_limits import is_exhausted
from raftd.errors import StorageError
from raftd.executor.attach_loop import AttachLoop
from raftd.executor.slot_core import SlotCore
from raftd.executor.slot_states import AttemptState
from raftd.scheduler.attach.messages import AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.reasons import Reason, ReasonCode, code_of

log = logging.getLogger(__name__)

PROBE_INTERVAL_S = 4.0
IDLE_SYNC_PROBES = 15
"""A healthy node without attempts calls fsync in only one of this many periodic probes."""
PROBE_TIMEOUT_S = 30.0
"""Generous, because slow is not unhealthy: all nodes of a local cluster share one disk."""
_MIN_PROBE_GAP_S = 0.002
MAX_FREE_ATTEMPTS = 8
"""Later setup failures count as crashes, so that a task that breaks on every disk eventually fails."""

_CALL_FAILURES = (ReasonCode.ALL_CALLS_FAILED, ReasonCode.SOME_CALLS_FAILED)
_FAILURES = (AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT)

Probe = Callable[[bool], Awaitable[str]]
"""Tests the disk, with an fsync if the argument is true, and returns any other error or an empty string.

Raises ``OSError``, or ``StorageError`` to stop the node.
"""


class HealthMonitor:
    """Probes periodically and after failed attempts, and holds their reports until the result is known. Does no I/O.

    Args:
        attach: receives the reports and health changes.
        slots: tells whether the node has attempts.
    """

    def __init__(self, name: str, probe: Probe, attach: AttachLoop, slots: SlotCore) -> None:
        self._name = name
        self._probe = probe
        self._attach = attach
        self._slots = slots
        self._health_error = ""
        self._held: deque[tuple[AttemptState, AttemptFinished, bool]] = deque()
        self._wakeup = asyncio.Event()

    def on_finished(self, attempt: AttemptState, finished: AttemptFinished | None, can_defer: bool) -> None:
        """Forward a report to ``AttachLoop.on_finished``, after a probe if the attempt failed. Preserves the order."""
        if finished is None or not (self._held or attempt.disk_error or _has_failed(finished)):
            self._attach.on_finished(finished, can_defer)
            return
        self._held.append((attempt, finished, can_defer))
        self._attach.has_held_reports = True
        if self._health_error:
            self._release(len(self._held))
        else:
            self._wakeup.set()

    async def run(self) -> None:
        """Probe until cancelled. Raises the probe's ``StorageError``."""
        loop = asyncio.get_running_loop()
        for period in itertools.count():
            finished_count = self._attach.finished_count
            due_s = loop.time() + until_next_multiple_s(PROBE_INTERVAL_S)
            with suppress(TimeoutError):
                while loop.time() < due_s:
                    async with asyncio.timeout_at(due_s):
                        await self._wakeup.wait()
                    await self._check(sync=False)  # an fsync per failure would slow down failing jobs
                    await asyncio.sleep(_MIN_PROBE_GAP_S)
            is_idle = not self._slots.running() and self._attach.finished_count == finished_count
            # Without fsync, a probe would clear an error that only fsync reports.
            await self._check(sync=not is_idle or bool(self._health_error) or period % IDLE_SYNC_PROBES == 0)

    async def _check(self, *, sync: bool) -> None:
        self._wakeup.clear()
        count = len(self._held)  # a successful probe says nothing about attempts that fail after it starts
        hung = f"its disk has not responded for over {PROBE_TIMEOUT_S:g} s"
        timer = asyncio.get_running_loop().call_later(PROBE_TIMEOUT_S, self._set_health_error, hung)
        try:
            self._set_health_error(await self._probe(sync))
        except OSError as error:
            if not is_exhausted(error):  # a descriptor shortage says nothing about the disk
                self._set_health_error(f"cannot write to its data directory: {error.strerror}")
        except StorageError as error:
            self._set_health_error(error.message)
            raise
        finally:
            timer.cancel()
        self._release(min(count, len(self._held)))

    def _set_health_error(self, health_error: str) -> None:
        if health_error != self._health_error:
            log.warning(
                "node %s is %s", self._name, f"unhealthy: {health_error}" if health_error else "healthy again"
            )
            self._health_error = health_error
            self._attach.set_health_error(health_error)
            self._wakeup.clear()
            self._release(len(self._held))

    def _release(self, count: int) -> None:
        for _ in range(count):
            attempt, finished, can_defer = self._held.popleft()
            self._attach.on_finished(self._attribute(attempt, finished), can_defer)
        self._attach.has_held_reports = bool(self._held)

    def _attribute(self, attempt: AttemptState, finished: AttemptFinished) -> AttemptFinished:
        """Give a failure that this node caused an outcome that uses no retry."""
        if code_of(finished.reason) == ReasonCode.NO_DISK_SPACE:
            return finished  # the task waits for space, however long that takes
        report = attempt.report
        disk_error = attempt.disk_error or (report is not None and report.disk_error)
        if _has_failed(finished) and (disk_error or self._health_error):
            in_setup = report is not None and report.in_setup
        elif finished.outcome is AttemptOutcome.NOT_STARTED and disk_error:
            in_setup = True
        else:
            return finished
        is_free = in_setup and finished.attempt - attempt.assignment.input_waits <= MAX_FREE_ATTEMPTS
        outcome = AttemptOutcome.NOT_STARTED if is_free else AttemptOutcome.CRASHED
        code = ReasonCode.NODE_UNHEALTHY if self._health_error else ReasonCode.DISK_ERROR
        cause = finished.reason or Reason.of(ReasonCode.TASK_ERROR)
        reason = cause.wrapped(code, node=self._name, health_error=self._health_error)
        if attempt.disk_full or (report is not None and report.disk_full):
            reason = reason.with_fields(disk_full="yes")
        return replace(finished, outcome=outcome, reason=reason, result=None)


def _has_failed(finished: AttemptFinished) -> bool:
    """A ``map`` chunk succeeds even if its calls raise, so check the reason too."""
    return finished.outcome in _FAILURES or (
        finished.reason is not None and finished.reason.code in _CALL_FAILURES
    )


def probe_directories(directories: Iterable[Path], sync: bool) -> None:
    """Write a file in each directory, recreating missing ones. Blocks, and raises ``OSError``."""
    for directory in directories:
        with suppress(FileExistsError):
            directory.mkdir(0o700)
            sync_directory(directory.parent)
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            file.write(bytes(4096))
            if sync:
                os.fsync(file.fileno())
