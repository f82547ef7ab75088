"""The states of the attempts and slots of a node. Only ``slot_core.SlotCore`` changes them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Literal, Protocol

from msgspec import Struct, field
from msgspec.structs import replace

from raftd.base.measured import NOT_MEASURED, Measured
from raftd.scheduler.state.attach import Assignment, AttemptEnded
from raftd.scheduler.state.model import AttemptOutcome, BlobRef, FencingToken, StopReason

STOPPED_AS = {
    StopReason.CANCELLED: AttemptOutcome.CANCELLED,
    StopReason.TIMED_OUT: AttemptOutcome.TIMED_OUT,
    # Only the attempt is cancelled. The scheduler starts the task on another node.
    StopReason.DRAINED: AttemptOutcome.CANCELLED,
    StopReason.WITHDRAWN: AttemptOutcome.WITHDRAWN,
}
"""The outcome of an attempt that was stopped for this reason."""

REPORTED_AS = {
    "succeeded": AttemptOutcome.SUCCEEDED,
    "failed": AttemptOutcome.FAILED,
    "stopped": AttemptOutcome.FAILED,  # for example, because the task has interrupted itself
    "not_started": AttemptOutcome.NOT_STARTED,
}
"""The outcome of an attempt that raftd has not stopped, by what its slot has reported."""


class Phase(Enum):
    """The state of an attempt. The docstring of ``slot_core`` has a table of the transitions."""

    UNSENT = "unsent"
    """raftd has not sent it to the process of its slot, or has taken it back. It has not begun."""
    SENT = "sent"
    """It is in the queue of its slot's process, or it runs, or it has ended and the report is on its way."""
    INTERRUPTED = "interrupted"
    """A SIGTERM that raftd had not sent has ended it. raftd waits a moment, because the node may be shutting down."""
    STORING = "storing"
    """It has ended, and its result is being stored."""
    ENDED = "ended"
    """Its end was reported, or it was discarded."""


@dataclass(frozen=True, slots=True)
class RunningAttempt:
    """An attempt that has not ended, as status queries show it.

    Attributes:
        started_at_ms: when it began (``kernel.boottime_ms``); 0 if it has not begun.
        fraction: its progress, 0 to 1; negative if unknown.
        message: its latest progress message.
        stopping: why it is being stopped; None if it is not.
    """

    task_id: int
    attempt: int
    token: FencingToken
    slot: int
    kind: str
    started_at_ms: int
    fraction: float
    message: str
    stopping: StopReason | None


class Report(Protocol):
    """What the core reads of the report with which an attempt ends; ``frames.EndReport`` describes the fields."""

    token: str
    outcome: Literal["succeeded", "failed", "stopped", "not_started"]
    reason: str
    result: Literal["none", "inline", "file", "stdout"]
    data: bytes
    path: bytes
    started_at_ms: int
    ended_at_ms: int
    sigterm: bool
    has_output: bool
    output_files: dict[str, tuple[str, int, int, int]]
    killed: str
    measured: Measured
    interpreter: tuple[int, int] | None


class AttemptState(Struct, eq=False):
    """The state of one attempt.

    Attributes:
        token_text: the fencing token, as the messages to and from the slots contain it.
        started_at_ms: when it began, as far as raftd knows; 0 if it has not begun.
        stopping: why the leader wants it to stop.
        stop_outcome: the outcome that it gets because it was stopped; None if it was not.
        stop_reason: the reason that goes with ``stop_outcome``.
        kill_at_ms: when its grace period ends; 0 if it has none.
        killed_after_grace: whether it still ran at that time.
        discarded: whether the cluster ignores the attempt from now on, for example because the lease has expired. Then
            its end is not reported.
        report: the report of its end, which is handled later.
        cancel_timer: cancels its timer; None if it has none.
    """

    assignment: Assignment
    token_text: str
    phase: Phase = Phase.UNSENT
    started_at_ms: int = 0
    stopping: StopReason | None = None
    stop_outcome: AttemptOutcome | None = None
    stop_reason: str = ""
    kill_at_ms: int = 0
    killed_after_grace: bool = False
    discarded: bool = False
    fraction: float = -1.0
    message: str = ""
    report: Report | None = None
    cancel_timer: Callable[[], None] | None = None

    @property
    def slot_count(self) -> int:
        """The number of slots that the attempt occupies."""
        return 1 + len(self.assignment.extra_slots)

    def end(
        self, outcome: AttemptOutcome, reason: str, result: bytes | BlobRef | None, now_ms: int
    ) -> AttemptEnded:
        """Return the message that reports the end of the attempt to the leader."""
        report = self.report
        output_files: tuple[tuple[str, BlobRef], ...] = ()
        measured = NOT_MEASURED if report is None else report.measured
        if self.killed_after_grace and outcome is self.stop_outcome:
            measured = replace(measured, killed_after_grace=True)
        if report is None:
            started_ms, ended_ms = self.started_at_ms, now_ms if self.started_at_ms else 0
        else:
            started_ms, ended_ms = report.started_at_ms, report.ended_at_ms
            if outcome is self.stop_outcome:
                # raftd may start the timer for the timeout before the process begins the attempt. Report the earlier
                # time. Otherwise an attempt that timed out would seem to have run for less than its timeout.
                started_ms = min(started_ms, self.started_at_ms)
            if report.killed:
                reason = f"{reason}; {report.killed}" if reason else report.killed
            if report.output_files:
                output_files = tuple(
                    [(name, BlobRef(*fields)) for name, fields in sorted(report.output_files.items())]
                )
        ids = (self.assignment.task_id, self.assignment.attempt, self.assignment.token)
        return AttemptEnded(*ids, outcome, reason, result, (), started_ms, ended_ms, output_files, measured)

    def snapshot(self) -> RunningAttempt:
        """Return the attempt's current state for status queries."""
        assignment = self.assignment
        return RunningAttempt(
            task_id=assignment.task_id,
            attempt=assignment.attempt,
            token=assignment.token,
            slot=assignment.slot,
            kind=assignment.kind,
            started_at_ms=self.started_at_ms,
            fraction=self.fraction,
            message=self.message,
            stopping=self.stopping,
        )


class SlotProcessState(Enum):
    """The state of a slot's process."""

    ABSENT = "absent"
    """There is none, or it is starting."""
    READY = "ready"
    """It accepts attempts."""
    DYING = "dying"
    """It was told to end. Another one may take its place when all its processes are gone."""


class SlotState(Struct, eq=False):
    """The state of one slot.

    Attributes:
        process: the state of its process.
        unsent: the attempts that its process does not have, in order.
        sent: the attempts that were sent to its process and have not reported their end, in order. The first one runs
            or is about to begin, as far as raftd knows. There can be a later one that runs already.
        newest: the highest token that the slot has accepted.
        refill_at: if at most this many attempts are left, report ended ones at once, so that the leader sends new ones.
        resend_at: if at most this many attempts are left in ``sent``, send more. It is low if the queue was full.
        has_lease: whether its process may run longer than the lease of the node. This is because of the attempt that
            it runs, so it gets no other attempt.
        cancel_timer: cancels the timer after which the process of an idle added slot ends.
    """

    index: int
    process: SlotProcessState = SlotProcessState.ABSENT
    unsent: deque[AttemptState] = field(default_factory=deque)
    sent: deque[AttemptState] = field(default_factory=deque)
    newest: FencingToken | None = None
    refill_at: int = 0
    resend_at: int = 0
    has_lease: bool = False
    cancel_timer: Callable[[], None] | None = None

    @property
    def current(self) -> AttemptState | None:
        """The attempt that runs or is about to begin, as far as raftd knows."""
        return self.sent[0] if self.sent else None

    @property
    def attempt_count(self) -> int:
        """The number of attempts that occupy the slot or wait for it."""
        return len(self.unsent) + len(self.sent)
