"""Slots without processes. The rest of the executor is real: its stream to the leader, its output, and its results."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from raftd.executor.executor import Executor
from raftd.executor.slot_pool import SlotPool
from raftd.executor.slot_states import AttemptState
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.frames import EndReport, RunRequest


class PlayedSlots(SlotPool):
    """An attempt in one of these slots runs until the test ends it, or until the executor stops it.

    Attributes:
        running: the attempts that run, by the id of their task.
        signals: the id of the task and the number of the signal, for each signal that a program got.
        on_begin: called when an attempt begins.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.running: dict[int, AttemptState] = {}
        self.signals: list[tuple[int, int]] = []
        self.on_begin: Callable[[RunRequest], object] = lambda _: None
        self._soon = (
            asyncio.get_running_loop().call_soon
        )  # the core must not be called while it calls this class

    def request(self, task_id: int) -> RunRequest:
        """Return what the process of a running task would get."""
        return self._build_request(self.running[task_id], self.core.deadline_ms)

    def write(self, task_id: int, stream: str, data: bytes) -> None:
        """Let a running task write to ``stdout`` or ``stderr``."""
        self._outputs[self.running[task_id]].write(stream, data)

    def end(self, task_id: int, report: EndReport) -> None:
        """Let a task end. Do nothing if the attempt in the report has already ended."""
        attempt = self.running.get(task_id)
        if attempt is not None and attempt.token_str == report.token:
            del self.running[task_id]
            # No time has passed, so that commands always print the same duration.
            report.started_at_ms = report.ended_at_ms = self.now_ms()
            self.core.on_report(attempt.assignment.slot, report)

    # --- called by the core -----------------------------------------------------------------------------------------

    def send(self, attempt: AttemptState, deadline_ms: int) -> bool:
        if self.core.sent_count(attempt.assignment.slot):
            return False  # these slots have no queue, so there is never anything to take back
        self.running[attempt.assignment.task_id] = attempt
        self._soon(self.on_begin, self._build_request(attempt, deadline_ms))
        return True

    def drain_queue(self, slot: int) -> Collection[str]:
        return ()

    def stop(self, attempt: AttemptState) -> None:
        self._soon(self.end, attempt.assignment.task_id, EndReport(attempt.token_str, "stopped"))

    def signal(self, attempt: AttemptState, number: int) -> None:
        self.signals.append((attempt.assignment.task_id, number))

    def kill(self, slot: int) -> None:
        self.running = {key: one for key, one in self.running.items() if one.assignment.slot != slot}
        self.set_added(slot, False)
        self.set_added(slot, True)

    def set_slot_lease(self, slot: int, deadline_ms: int) -> None:
        """Do nothing: no supervisor kills attempts."""

    def set_added(self, slot: int, enabled: bool) -> None:
        if enabled:
            self._soon(self.core.on_slot_ready, slot)
        else:
            self._soon(self.core.on_slot_exited, slot, AttemptOutcome.CRASHED, "its slot's process ended")


class NoSupervisor:
    """Replaces ``SupervisorClient``. It starts no processes."""

    def __init__(self, *_: object) -> None:
        self.pid = 0

    async def start(self) -> None:
        """Do nothing."""

    async def stop(self, timeout_s: float) -> None:
        """Do nothing."""

    def set_lease(self, deadline_ms: int) -> None:
        """Do nothing."""


class PlayedExecutor(Executor):
    """An executor with `PlayedSlots`. It stops as if its process was killed, without a word to the leader."""

    @property
    def played(self) -> PlayedSlots:
        """Its slots."""
        assert isinstance(self._pool, PlayedSlots)
        return self._pool

    async def start(self) -> None:
        await super().start()
        for slot in range(self.config.node.slots):
            self.slots.on_slot_ready(slot)

    async def stop(self, grace_ms: int, leave: Callable[[], Awaitable[None]] | None = None) -> None:
        if self._attach_task is not None:
            self._attach_task.cancel()
            await asyncio.wait([self._attach_task])
        self.slots.discard(self.slots.tokens())  # this closes the files of their output
        await super().stop(0)
