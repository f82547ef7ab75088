"""Fake slots without processes. The executor's leader stream, output handling and results are real."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from raftd.executor.executor import Executor
from raftd.executor.slot_pool import SlotPool
from raftd.executor.slot_states import AttemptState
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.protocol.frames import AttemptReport, RunRequest
from raftd.spec.reasons import Reason, ReasonCode


class FakeSlotPool(SlotPool):
    """Slots whose attempts run until the test finishes them or the executor stops them.

    Attributes:
        running: running attempts by task id.
        signals: ``(task id, signal number)`` for every delivered signal.
        on_start: called when an attempt starts.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.running: dict[int, AttemptState] = {}
        self.signals: list[tuple[int, int]] = []
        self.on_start: Callable[[RunRequest], object] = lambda _: None
        self._call_soon = asyncio.get_running_loop().call_soon  # the core is not reentrant

    def request(self, task_id: int) -> RunRequest:
        """Return a running task's run request."""
        return self._build_request(self.running[task_id], self.core.deadline_ms)

    def write(self, task_id: int, stream: str, data: bytes) -> None:
        """Write to a running task's ``stdout`` or ``stderr``."""
        self._outputs[self.running[task_id]].write(stream, data)

    def finish(self, task_id: int, report: AttemptReport) -> None:
        """Finish a task, unless the reported attempt has already finished."""
        attempt = self.running.get(task_id)
        if attempt is not None and attempt.token_str == report.token:
            del self.running[task_id]
            # A zero duration keeps command output deterministic.
            report.started_at_ms = report.finished_at_ms = self.now_ms()
            if report.result == "stdout":
                self._add_stdout(attempt, report)
            self.core.on_report(attempt.assignment.slot, report)

    # --- called by the core -----------------------------------------------------------------------------------------

    def send(self, attempt: AttemptState, deadline_ms: int) -> bool:
        if self.core.sent_count(attempt.assignment.slot):
            return False  # no prefetching, so there is never anything to retract
        self.running[attempt.assignment.task_id] = attempt
        self._call_soon(self.on_start, self._build_request(attempt, deadline_ms))
        return True

    def drain_queue(self, slot: int) -> Collection[str]:
        return ()

    def stop(self, attempt: AttemptState) -> None:
        self._call_soon(self.finish, attempt.assignment.task_id, AttemptReport(attempt.token_str, "stopped"))

    def signal(self, attempt: AttemptState, number: int) -> None:
        self.signals.append((attempt.assignment.task_id, number))

    def kill(self, slot: int) -> None:
        self.running = {
            key: attempt for key, attempt in self.running.items() if attempt.assignment.slot != slot
        }
        self.set_added(slot, False)
        self.set_added(slot, True)

    def set_slot_lease(self, slot: int, deadline_ms: int) -> None:
        """Do nothing: no supervisor kills attempts."""

    def has_backlog(self) -> bool:
        return False

    def set_added(self, slot: int, enabled: bool) -> None:
        if enabled:
            self._call_soon(self.core.on_slot_ready, slot)
        else:
            self._call_soon(
                self.core.on_slot_exited, slot, AttemptOutcome.CRASHED, Reason.of(ReasonCode.PROCESS_DIED)
            )


class StubSupervisor:
    """A ``SupervisorClient`` stub that starts no processes."""

    def __init__(self, *_: object) -> None:
        self.pid = 0

    async def start(self) -> None:
        """Do nothing."""

    async def stop(self, timeout_s: float) -> None:
        """Do nothing."""

    def set_lease(self, deadline_ms: int) -> None:
        """Do nothing."""


class FakeSlotExecutor(Executor):
    """An executor with `FakeSlotPool`. It stops as if killed, without notifying the leader."""

    @property
    def fake_pool(self) -> FakeSlotPool:
        assert isinstance(self._pool, FakeSlotPool)
        return self._pool

    async def start(self) -> None:
        await super().start()
        for slot in range(self.config.node.slots):
            self.slots.on_slot_ready(slot)

    async def stop(self, grace_ms: int, leave: Callable[[], Awaitable[None]] | None = None) -> None:
        if self._attach_task is not None:
            self._attach_task.cancel()
            await asyncio.wait([self._attach_task])
        self.slots.discard(self.slots.tokens())  # closes their output files
        await super().stop(0)
