"""The slot pool: it connects ``slot_core.SlotCore``, which decides, to the processes of the slots.

The pool tells the core what has happened, and carries out the actions that the core returns, in their order.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Protocol

from raftd.executor.attempts import Attempt, RunningAttempt
from raftd.executor.cleanup import remove_slot_files
from raftd.executor.config import Clock, ExecutorConfig
from raftd.executor.frames import (
    Continue,
    EndReport,
    FetchBlob,
    FetchRequest,
    Frame,
    OutputPipes,
    ProcessEnded,
    Progress,
    Ready,
    RunRequest,
    SignalRequest,
    StopRequest,
    StoreBlob,
)
from raftd.executor.limits import describe_status, limit_error
from raftd.executor.logs import STDERR, STDOUT, AttemptOutput, LogStore, last_line, last_lines
from raftd.executor.memory import OomMonitor
from raftd.executor.shared_memory import remove_left
from raftd.executor.slot_actions import (
    Action,
    AddSlot,
    BeginOutput,
    ContinueSlot,
    EndAttempt,
    KillSlot,
    LogError,
    RemoveResult,
    RemoveSlot,
    ReportWaiting,
    Send,
    SetSlotLease,
    SignalAttempt,
    StartTimer,
    StopAttempt,
    StopTimer,
    StoreResult,
    TakeBack,
    TimerKey,
)
from raftd.executor.slot_core import SlotCore
from raftd.executor.slot_link import Results, SlotLink
from raftd.executor.stalls import StallWatch
from raftd.executor.supervisor import Cause
from raftd.executor.supervisor_client import SlotPipes
from raftd.scheduler.attach import Assignment, AttemptEnded
from raftd.scheduler.files import SURROUNDINGS
from raftd.scheduler.model import AttemptOutcome, FencingToken, StopReason

log = logging.getLogger(__name__)

BECAME_DAEMON = "the task ended its process: it called os._exit(0), or it turned itself into a daemon"
"""Tells the user why an attempt has failed whose process exited with status 0 and without a report."""

_SHOWN_OUTPUT_BYTES = 1024
"""How much of the output of a failed function its caller gets. It becomes a part of the task's record."""
_MANY_SENT = 16
"""If a slot still has this many attempts, raftd waits for a moment and handles several of its reports together."""


class SlotControl(Protocol):
    """Controls the processes of the slots; ``supervisor_client.SupervisorClient`` implements it."""

    def term(self, serial: int) -> None:
        """Send SIGTERM to a slot process."""

    def kill(self, serial: int) -> None:
        """Kill a slot's process tree, and start a new process for the slot."""

    def set_slot_lease(self, serial: int, deadline_ms: int) -> None:
        """Let a slot's process run until this time, even if the lease of the node ends before."""

    def add_slot(self, index: int) -> None:
        """Start a process for an added slot, unless it has one. If the process ends, start another one."""

    def remove_slot(self, index: int) -> None:
        """End the process that ``add_slot`` has started."""


class SlotPool:
    """Runs attempts on the slots of this node.

    Args:
        config: the executor's settings.
        clock: measures the lease.
        results: transfers results and blobs.
        logs: keeps the output.
        memory: knows whether the machine has just run out of memory.
        on_ended: is called with the end of every attempt that was not discarded. The second argument is True if the
            slot still has enough attempts to run, so that the report to the leader can wait for a moment.
        on_progress: is called when an attempt has made progress.
        on_slots: is called when the number of ready slots may have changed.
        on_waiting: is called when attempts have begun or stopped waiting for other tasks.

    Attributes:
        control: the supervisor; must be set before the first attempt.
        stalls: finds stalled attempts while its ``run`` is active.
    """

    def __init__(
        self,
        config: ExecutorConfig,
        clock: Clock,
        results: Results,
        logs: LogStore,
        memory: OomMonitor,
        on_ended: Callable[[AttemptEnded, bool], None],
        on_progress: Callable[[], None],
        on_slots: Callable[[], None],
        on_waiting: Callable[[], None],
    ) -> None:
        self._config = config
        self._clock = clock
        self._results = results
        self._logs = logs
        self._memory = memory
        self._on_ended = on_ended
        self._on_progress = on_progress
        self._on_slots = on_slots
        self._on_waiting = on_waiting
        self._core = SlotCore(config.name, config.node.slots, config.kinds, config.node.stop_grace_ms)
        self._links: dict[int, SlotLink] = {}  # the connection to the process of each slot that has one
        self._outputs: dict[Attempt, AttemptOutput] = {}
        self._storing: dict[Attempt, asyncio.Task[None]] = {}
        self._timers: dict[TimerKey, asyncio.TimerHandle] = {}
        self._closed = False
        self._work_dir = config.node.data_dir.absolute() / "work"
        self._changed = asyncio.Event()  # set when an attempt has ended
        self.control: SlotControl
        self.stalls = StallWatch(config.stall_timeouts_ms, self._stall_candidates, self._stop_stalled)
        self._handlers: dict[type[Action], Callable[[Any], list[Action] | None]] = {
            AddSlot: lambda action: self.control.add_slot(action.slot),
            BeginOutput: self._begin_output,
            ContinueSlot: self._continue_slot,
            EndAttempt: self._end_attempt,
            KillSlot: self._kill_slot,
            LogError: self._log_error,
            RemoveResult: self._remove_result,
            RemoveSlot: lambda action: self.control.remove_slot(action.slot),
            ReportWaiting: self._report_waiting,
            Send: self._send,
            SetSlotLease: self._set_slot_lease,
            SignalAttempt: self._signal_attempt,
            StartTimer: self._start_timer,
            StopAttempt: self._stop_attempt,
            StopTimer: self._stop_timer,
            StoreResult: self._store_result,
            TakeBack: self._take_back,
        }

    @property
    def slots_ready(self) -> int:
        """How many of the node's own slots have a process that accepts attempts. Added slots do not count."""
        return self._core.slots_ready

    # --- called by the Attach loop and the executor -----------------------------------------------------------------

    def running(self) -> tuple[RunningAttempt, ...]:
        """See ``attach.Attempts``."""
        return self._core.running()

    def tokens(self) -> frozenset[FencingToken]:
        """See ``attach.Attempts``."""
        return self._core.tokens()

    def waiting(self) -> tuple[FencingToken, ...]:
        """See ``attach.Attempts``."""
        return self._core.waiting()

    def is_stale(self, assignment: Assignment) -> bool:
        """See ``attach.Attempts``."""
        return self._core.is_stale(assignment)

    def set_deadline(self, deadline_ms: int, attempts: Mapping[FencingToken, int]) -> None:
        """See ``attach.Attempts``."""
        self._carry_out(self._core.set_deadline(deadline_ms, attempts, self._clock.boottime_ms()))

    def start(self, assignment: Assignment) -> None:
        """See ``attach.Attempts``."""
        self._carry_out(self._core.assign(assignment, self._clock.boottime_ms()))

    def stop(self, token: FencingToken, reason: StopReason) -> None:
        """See ``attach.Attempts``."""
        self._carry_out(self._core.stop(token, reason, self._clock.boottime_ms()))

    def signal(self, token: FencingToken, number: int) -> bool:
        """Send a signal to the program of an attempt; return False if it does not run."""
        actions = self._core.signal(token, number, self._clock.boottime_ms())
        self._carry_out(actions)  # this also appends the actions that follow from the first ones
        return any(isinstance(action, SignalAttempt) for action in actions)

    def stop_all(self, why: str, grace_ms: int) -> None:
        """Stop all attempts and accept no more, because this node shuts down."""
        self._closed = True
        self._carry_out(self._core.shut_down(why, grace_ms, self._clock.boottime_ms()))

    def discard(self, token: FencingToken) -> None:
        """See ``attach.Attempts``."""
        self._carry_out(self._core.discard((token,), self._clock.boottime_ms()))

    def discard_all(self) -> None:
        """See ``attach.Attempts``."""
        self._carry_out(self._core.discard(self._core.tokens(), self._clock.boottime_ms()))

    async def wait_empty(self) -> None:
        """Wait until all attempts have ended, including those that ``discard`` is still killing."""
        while not self._core.is_empty:
            self._changed.clear()
            await self._changed.wait()

    async def wait_discarded(self) -> None:
        """See ``attach.Attempts``."""
        while self._core.has_discarded:
            self._changed.clear()
            await self._changed.wait()

    @contextmanager
    def declare_waiting(self, token: FencingToken) -> Iterator[None]:
        """During the ``with`` block, this attempt waits for other tasks, and other attempts can run in its place.

        Raises:
            StaleToken: this node does not run the attempt.
            TooManyWaiting: too many attempts of this node wait.
        """
        self._carry_out(self._core.begin_waiting(token, self._clock.boottime_ms()))
        try:
            yield
        finally:
            self._carry_out(self._core.end_waiting(token))

    # --- called by the supervisor's client (SlotListener) -----------------------------------------------------------

    def on_ready(self) -> None:
        """Handle the start of a new supervisor: all processes of the previous one are gone."""
        self._disconnect_all("the supervisor died")

    def on_spawned(self, pipes: SlotPipes) -> None:
        """Connect to a new slot process; it sends ``Ready`` when it accepts attempts."""
        self._links[pipes.slot] = SlotLink(pipes, self)

    def on_exited(self, slot: int, serial: int, status: int, cause: Cause) -> None:
        """Handle the end of a slot's process tree."""
        link = self._links.get(slot)
        if link is None or link.serial != serial:
            return
        link.read_rest()
        if cause is Cause.EXPIRED:
            if (attempt := self._core.current(slot)) is not None:
                log.warning("killed t%d: the lease expired", attempt.assignment.task_id)
            self._disconnect(link, AttemptOutcome.LOST, "the lease expired")
        else:
            self._disconnect(link, *self._explain_end(link, "its slot's process", status))

    def close(self) -> None:
        """Close the connections to the slots. The supervisor must have ended."""
        self._disconnect_all("the executor stopped")

    def _disconnect_all(self, why: str) -> None:
        for link in list(self._links.values()):
            link.read_rest()
            self._disconnect(link, AttemptOutcome.CRASHED, why)

    def _disconnect(self, link: SlotLink, outcome: AttemptOutcome, reason: str) -> None:
        """End the attempt that ran in a slot process, after the process and everything below it has ended."""
        crashed = self._core.current(link.slot)
        self._carry_out(self._core.on_slot_ended(link.slot, outcome, reason, self._clock.boottime_ms()))
        del self._links[link.slot]
        link.close()
        self._results.cancel_transfers(link)
        self._on_slots()
        if link.run_dir is not None and not self._closed:  # the next start removes the files after a shutdown
            token = "" if crashed is None else crashed.token_text
            loop = asyncio.get_running_loop()
            loop.run_in_executor(None, remove_slot_files, link.run_dir, token, True)
        elif link.run_dir is not None:
            remove_left(link.run_dir.glob("python-*"))

    def _explain_end(self, link: SlotLink, process: str, status: int | None) -> tuple[AttemptOutcome, str]:
        """Return how an attempt ends whose process has ended with this wait status; None means unknown."""
        words = "unknown status" if status is None else describe_status(status, self._config.limits)
        if not words:
            return AttemptOutcome.FAILED, BECAME_DAEMON
        reason = self._with_last_line(link, f"{process} ended: {words}")
        return AttemptOutcome.CRASHED, self._memory.explain(reason)

    # --- called by the connections to the slots (slot_link.LinkOwner) -----------------------------------------------

    def output_of(self, link: SlotLink, pipes: OutputPipes | None = None) -> AttemptOutput | None:
        """See ``LinkOwner.output_of``."""
        attempt = self._core.current(link.slot)
        if attempt is None:
            return None
        is_own = pipes is None or pipes == OutputPipes(attempt.assignment.kind, attempt.assignment.program)
        return self._outputs.get(attempt) if is_own else None

    def on_frames(self, link: SlotLink, frames: list[Frame]) -> bool:
        """See ``LinkOwner.on_frames``."""
        core, slot, now_ms = self._core, link.slot, self._clock.boottime_ms()
        ended_count = 0
        for frame in frames:
            if isinstance(frame, EndReport):
                ended_count += 1
                self._complete(link, frame)
                self._carry_out(core.on_report(slot, frame, now_ms))
            else:
                self._on_frame(link, frame, now_ms)
        return ended_count > 1 and core.sent_count(slot) >= _MANY_SENT

    def _on_frame(self, link: SlotLink, frame: Frame, now_ms: int) -> None:
        if isinstance(frame, Progress):
            self._core.on_progress(link.slot, frame.token, frame.fraction, frame.message)
            self._on_progress()
        elif isinstance(frame, FetchRequest):
            attempt = self._core.current(link.slot)
            if attempt is not None:
                link.send(self._request_for(attempt, self._core.deadline_ms))
        elif isinstance(frame, FetchBlob):
            self._results.fetch_blob(link, frame.question, frame.digest)
        elif isinstance(frame, StoreBlob):
            attempt = self._core.current(link.slot)
            task_id = 0 if attempt is None else attempt.assignment.task_id
            self._results.store_blob(link, frame.question, frame.path, task_id)
        elif isinstance(frame, OutputPipes):
            link.add_pipes(frame)
        elif isinstance(frame, ProcessEnded):
            self._results.cancel_transfers(link)
            link.drain_output()
            self._carry_out(
                self._core.on_crash(link.slot, *self._explain_end(link, "its process", frame.status), now_ms)
            )
        elif isinstance(frame, Ready):
            run_dir = Path(os.fsdecode(frame.run_dir))
            # raftd removes this directory when the process has ended. A task can write to the socket, too. So use only
            # the first frame, which the slot has sent before it ran a task, and only a directory for slots.
            if link.run_dir is None and run_dir.parent == self._work_dir:
                link.run_dir = run_dir
            self._carry_out(self._core.on_slot_ready(link.slot, now_ms))
            self._on_slots()

    def _complete(self, link: SlotLink, report: EndReport) -> None:
        """Read the rest of an attempt's output, and add to the report what only raftd knows."""
        self._results.cancel_transfers(link)
        if report.has_output:
            link.drain_output()
        if report.result == "stdout":
            output = self.output_of(link)
            tail = b"" if output is None else output.tail(STDOUT)
            report.result, report.data = "inline", tail[-self._config.inline_result_bytes :]
        if report.traceback_bytes is not None and report.result == "inline":
            output = self.output_of(link)
            room = min(_SHOWN_OUTPUT_BYTES, self._config.inline_result_bytes - len(report.data))
            if output is not None and room > 0:
                stderr = output.tail(STDERR)
                own = stderr[: max(len(stderr) - report.traceback_bytes, 0)]
                report.data += last_lines(output.tail(STDOUT), own, room)
        if report.only_status:
            report.reason = self._with_last_line(link, report.reason)
        if report.outcome == "failed":
            report.reason = self._memory.explain(report.reason)
        # Do this last: the reason must contain the program's own last line, and not this one.
        if report.killed and (output := self.output_of(link)) is not None:
            output.write(STDERR, f"raftd: {report.killed}\n".encode())

    def _with_last_line(self, link: SlotLink, reason: str) -> str:
        """Append the last line of the attempt's stderr to the reason, because it usually explains a failure."""
        output = self.output_of(link)
        line = "" if output is None else last_line(output.tail(STDERR))
        return f"{reason}: {line}" if line else reason

    # --- too much output, and stalled attempts ----------------------------------------------------------------------

    def _stop_for_output(self, attempt: Attempt) -> None:
        why = limit_error(self._config.node.task_output_bytes, "bytes of output", "task_output_bytes")
        self._fail(attempt, why)

    def _stall_candidates(self) -> dict[Attempt, int]:
        """Return the attempts that run, each with the process id of its slot.

        Attempts that wait for this node are left out: for a blob, or until the client has read their output.
        """
        found = {}
        for link in self._links.values():
            attempt = self._core.current(link.slot)
            if attempt is None or self._results.is_waiting(link):
                continue
            if (output := self._outputs.get(attempt)) is None or not output.is_full:
                found[attempt] = link.pid
        return found

    def _stop_stalled(self, attempt: Attempt) -> None:
        timeout_s = self._config.stall_timeouts_ms[attempt.assignment.kind] / 1000
        why = f"stopped because it used no CPU time for {timeout_s:g} s"
        if self._fail(attempt, why):
            self._outputs[attempt].write(STDERR, f"raftd: {why}\n".encode())

    def _fail(self, attempt: Attempt, why: str) -> bool:
        """Stop an attempt, and let it fail for this reason. Return False if it has ended or is being stopped."""
        actions = self._core.fail(attempt.assignment.token, why, self._clock.boottime_ms())
        self._carry_out(actions)
        return bool(actions)

    # --- actions ----------------------------------------------------------------------------------------------------

    def _carry_out(self, actions: list[Action]) -> None:
        """Carry out actions in order. Some have an answer for the core; what it returns then is added at the end."""
        for action in actions:
            more = self._handlers[type(action)](action)
            if more:
                actions += more

    def _request_for(self, attempt: Attempt, deadline_ms: int) -> RunRequest:
        """Return the message that starts an attempt on its slot."""
        assignment, config = attempt.assignment, self._config
        return RunRequest(
            task_id=assignment.task_id,
            attempt=assignment.attempt,
            token=attempt.token_text,
            kind=assignment.kind,
            args=assignment.args,
            payload=assignment.payload,
            env=dict(assignment.env),
            array_index=assignment.array_index,
            deadline_ms=deadline_ms,
            inline_bytes=config.inline_result_bytes,
            reported_bytes=config.reported_result_bytes,
            result_limit_bytes=config.result_limit_bytes,
            limits=config.limits,
            credentials={
                "RAFTCTL_ADDRESS": config.node.address,
                "RAFTCTL_TOKEN": config.attempt_token(assignment.task_id, assignment.token),
                "RAFTD_NODE": config.name,
                "RAFTD_PRIORITY": str(assignment.priority),
                "RAFTD_SLOT": str(assignment.slot),
                **config.client_variables,
            },
            files=dict(assignment.files),
            outputs=assignment.outputs,
            surroundings=assignment.files.get(SURROUNDINGS, ""),
            program=assignment.program,
            slots=attempt.slot_count,
            leftover_wait_ms=config.leftover_wait_ms,
            is_last=assignment.is_last,
            limits_output=config.node.task_output_bytes > 0,
        )

    def _send(self, action: Send) -> list[Action] | None:
        queue = self._links[action.slot].queue
        for attempt in action.attempts:
            if not queue.put(self._request_for(attempt, action.deadline_ms)):
                return self._core.on_queue_full(action.slot, attempt, self._clock.boottime_ms())
        return None

    def _take_back(self, action: TakeBack) -> list[Action]:
        tokens = self._links[action.slot].queue.take_back()
        return self._core.on_taken_back(action.slot, tokens, self._clock.boottime_ms())

    def _stop_attempt(self, action: StopAttempt) -> None:
        link = self._links[action.attempt.assignment.slot]
        link.send(StopRequest(action.attempt.token_text))
        self.control.term(link.serial)

    def _signal_attempt(self, action: SignalAttempt) -> None:
        attempt = action.attempt
        self._links[attempt.assignment.slot].send(SignalRequest(attempt.token_text, action.number))

    def _kill_slot(self, action: KillSlot) -> None:
        self.control.kill(self._links[action.slot].serial)

    def _set_slot_lease(self, action: SetSlotLease) -> None:
        self.control.set_slot_lease(self._links[action.slot].serial, action.deadline_ms)

    def _continue_slot(self, action: ContinueSlot) -> None:
        self._links[action.slot].send(Continue())

    def _begin_output(self, action: BeginOutput) -> None:
        attempt = action.attempt
        if attempt not in self._outputs:
            assignment = attempt.assignment
            output = self._logs.begin(
                assignment.task_id, assignment.attempt, complete=assignment.complete_output
            )
            self._outputs[attempt] = output
            if self._config.node.task_output_bytes:
                output.call_when_over(
                    self._config.node.task_output_bytes, lambda: self._stop_for_output(attempt)
                )

    def _store_result(self, action: StoreResult) -> None:
        attempt = action.attempt
        self._outputs.pop(attempt).end()
        self._storing[attempt] = asyncio.create_task(self._store(attempt, action.path))

    async def _store(self, attempt: Attempt, path: bytes) -> None:
        stored = await self._results.store(path, attempt.assignment.task_id)
        del self._storing[attempt]
        self._carry_out(self._core.on_stored(attempt.assignment.token, stored, self._clock.boottime_ms()))

    def _remove_result(self, action: RemoveResult) -> None:
        self._results.remove_file(action.path)

    def _end_attempt(self, action: EndAttempt) -> None:
        attempt = action.attempt
        if attempt is not None:
            if attempt in self._outputs:
                self._outputs.pop(attempt).end()
            if attempt in self._storing:
                self._storing.pop(attempt).cancel()
            self._changed.set()
        if action.ended is not None:
            self._on_ended(action.ended, action.can_wait)

    def _start_timer(self, action: StartTimer) -> None:
        self._stop_timer(action)
        delay_s = action.delay_ms / 1000
        self._timers[action.key] = asyncio.get_running_loop().call_later(delay_s, self._on_timer, action.key)

    def _stop_timer(self, action: StartTimer | StopTimer) -> None:
        timer = self._timers.pop(action.key, None)
        if timer is not None:
            timer.cancel()

    def _on_timer(self, key: TimerKey) -> None:
        del self._timers[key]
        self._carry_out(self._core.on_timer(key, self._clock.boottime_ms()))

    def _report_waiting(self, action: ReportWaiting) -> None:
        if action.delay_ms:
            asyncio.get_running_loop().call_later(action.delay_ms / 1000, self._on_waiting)
        else:
            self._on_waiting()

    def _log_error(self, action: LogError) -> None:
        log.error("%s", action.text)
