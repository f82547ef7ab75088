"""The slots of a node as a pure core: it decides which attempts are sent, stopped, killed and reported.

``SlotCore`` gets events, and returns the actions that the node must carry out, in this order. It does no input or
output, so tests can try every order of events. ``slots.SlotPool`` connects it to the processes of the slots.

raftd sends several attempts to the process of a slot. They wait in a queue in the kernel, and the process takes the
next one without asking. So raftd does not know which of them have begun. If a decision depends on that, the core
returns ``TakeBack`` and decides when it gets the answer. The attempts that were still in the queue have not begun. Of
the others, the last one runs or has just ended, and the reports of those before it are on their way. No other event may
come between this action and its answer.

All times are readings of ``Clock.boottime_ms``.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

from raftd.errors import StaleToken, TooManyWaiting
from raftd.executor.attempts import (
    REPORTED_AS,
    STOPPED_AS,
    Attempt,
    Phase,
    Report,
    RunningAttempt,
    Slot,
    SlotProcess,
)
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
from raftd.scheduler.attach import MAX_WAITING, Assignment
from raftd.scheduler.model import AttemptOutcome, BlobRef, FencingToken, StopReason

IDLE_MS = 10_000
"""How long to keep the process of an added slot after its last attempt, because the next one often comes soon."""

RESUME_MS = 50
"""How long to wait before the leader is told that an attempt does not wait any more. Many attempts end or wait again
within this time, and then the leader need not be told."""

SIGTERM_WAIT_MS = 1_000
"""After a SIGTERM that raftd did not send, wait this long: the node may be about to shut down, too."""

TERM_MARGIN_MS = 250
"""Added to the grace period, so that the end of a task that ends at the last moment can still be reported."""

KILLED = "killed after the grace period"


class SlotCore:
    """Decides what happens in the slots of a node.

    An attempt can say that it waits for other tasks (``begin_waiting``). It still occupies its slot. Meanwhile the
    leader may use an *added slot*, so that the node runs as many tasks as before. The process of an added slot starts
    with its first attempt, and ends when it has had no attempt for some time.

    Args:
        name: the name of the node.
        slot_count: how many slots the node has without added ones.
        kinds: the kinds of task that the node offers.
        stop_grace_ms: the time between SIGTERM and SIGKILL.
    """

    def __init__(self, name: str, slot_count: int, kinds: Collection[str], stop_grace_ms: int) -> None:
        self._name = name
        self._own_count = slot_count
        self._kinds = frozenset(kinds)
        self._grace_ms = stop_grace_ms
        # Added slots are at the end. They stay there without a process when they are not needed: they still know which
        # attempts they have accepted.
        self._slots = [Slot(index) for index in range(slot_count)]
        self._attempts: dict[FencingToken, Attempt] = {}
        self._waits: Counter[FencingToken] = Counter()  # how often each attempt has said that it waits
        self._deadline_ms = 0
        self._closed = False
        self._now_ms = 0  # the time of the event that is being handled
        self._actions: list[Action] = []

    # --- questions --------------------------------------------------------------------------------------------------

    @property
    def deadline_ms(self) -> int:
        """When the lease ends."""
        return self._deadline_ms

    @property
    def slots_ready(self) -> int:
        """How many of the node's own slots have a process that accepts attempts. Added slots do not count."""
        return sum(slot.process is SlotProcess.READY for slot in self._slots[: self._own_count])

    @property
    def is_empty(self) -> bool:
        """Whether all attempts have ended, also the discarded ones."""
        return not self._attempts

    @property
    def has_discarded(self) -> bool:
        """Whether a discarded attempt may still run."""
        return any(attempt.discarded for attempt in self._attempts.values())

    def running(self) -> tuple[RunningAttempt, ...]:
        """Return every attempt that has not ended, in the order in which they were accepted."""
        return tuple(attempt.snapshot() for attempt in self._attempts.values() if not attempt.discarded)

    def tokens(self) -> frozenset[FencingToken]:
        """Return the tokens of all attempts that have not ended."""
        return frozenset(token for token, attempt in self._attempts.items() if not attempt.discarded)

    def waiting(self) -> tuple[FencingToken, ...]:
        """Return the attempts that wait for other tasks, in ascending order."""
        return tuple(sorted(token for token in self._waits if token in self._attempts))

    def current(self, index: int) -> Attempt | None:
        """Return the attempt that runs in a slot or is about to begin, as far as raftd knows."""
        return self._slots[index].current

    def sent_count(self, index: int) -> int:
        """Return how many attempts the process of a slot has, as far as raftd knows."""
        return len(self._slots[index].sent)

    def is_stale(self, assignment: Assignment) -> bool:
        """Return whether the slot has already accepted the token of this assignment or a higher one."""
        if not 0 <= assignment.slot < len(self._slots):
            return False
        newest = self._slots[assignment.slot].newest
        return newest is not None and assignment.token <= newest

    # --- events from the leader -------------------------------------------------------------------------------------

    def set_deadline(
        self, deadline_ms: int, attempts: Mapping[FencingToken, int], now_ms: int
    ) -> list[Action]:
        """Set when the lease ends. If it is valid, unsent attempts can begin.

        Args:
            attempts: the attempts whose own lease ends later, and when.
        """
        self._now_ms, self._deadline_ms = now_ms, deadline_ms
        for slot in self._slots:
            if len(slot.sent) > 1:
                # The requests in the queue contain the old deadline. They are sent again when the current attempt ends.
                self._take_back(slot)
            elif not slot.sent:
                self._send(slot)
            elif slot.sent[0].assignment.token in attempts:
                # The supervisor knows only processes, not attempts. So the process can have the lease of its attempt
                # only while it has no other one. It does not matter if the attempt has just ended.
                slot.has_lease = True
                self._do(SetSlotLease(slot.index, attempts[slot.sent[0].assignment.token]))
        return self._take_actions()

    def assign(self, assignment: Assignment, now_ms: int) -> list[Action]:
        """Accept an attempt. It begins when its slot is free and the lease is valid.

        A stale or repeated assignment is ignored. An attempt that this node cannot run ends as ``not_started``.
        """
        self._now_ms = now_ms
        if self.is_stale(assignment):
            return []
        refusal = self._refusal(assignment)
        if refusal:
            ended = Attempt(assignment, "").end(AttemptOutcome.NOT_STARTED, refusal, None, now_ms)
            return [EndAttempt(None, ended, False)]
        slot = self._use_slot(assignment.slot)
        slot.newest = assignment.token
        attempt = self._attempts[assignment.token] = Attempt(assignment, str(assignment.token))
        slot.unsent.append(attempt)
        slot.refill_at = slot.attempt_count // 2
        if assignment.stop is not None:
            self._stop(assignment.stop, attempt)
        elif not slot.sent:
            self._send(slot)
        elif slot.sent[-1].assignment.token in self._waits:
            self._decide(slot.sent[-1], self._return_unsent)
        return self._take_actions()

    def stop(self, token: FencingToken, reason: StopReason, now_ms: int) -> list[Action]:
        """Stop an attempt: SIGTERM, then SIGKILL after the grace period. Ignore unknown tokens and repeated stops.

        ``StopReason.WITHDRAWN`` stops only an attempt that has not begun.
        """
        self._now_ms = now_ms
        attempt = self._attempts.get(token)
        if attempt is not None:
            self._decide(attempt, partial(self._stop, reason))
        return self._take_actions()

    def discard(self, tokens: Collection[FencingToken], now_ms: int) -> list[Action]:
        """Kill attempts at once and do not report their ends, because they do not count for the cluster any more."""
        self._now_ms = now_ms
        for token in tokens:
            attempt = self._attempts.get(token)
            if attempt is not None and not attempt.discarded:
                attempt.discarded = True
                self._decide(attempt, self._drop)
        return self._take_actions()

    def shut_down(self, why: str, grace_ms: int, now_ms: int) -> list[Action]:
        """Stop all attempts and accept no more, because this node shuts down."""
        self._now_ms, self._closed = now_ms, True
        for attempt in list(self._attempts.values()):
            # If no user has cancelled the task, the scheduler treats this outcome as a returned attempt, and starts the
            # task elsewhere without using up one of its retries.
            self._decide(attempt, partial(self._begin_stop, AttemptOutcome.CANCELLED, why, grace_ms))
        return self._take_actions()

    # --- events from the slots --------------------------------------------------------------------------------------

    def on_slot_ready(self, index: int, now_ms: int) -> list[Action]:
        """Use the process of a slot, which accepts attempts now."""
        self._now_ms = now_ms
        slot = self._slots[index]
        if slot.process is SlotProcess.ABSENT:
            slot.process = SlotProcess.READY
            self._send(slot)
        return self._take_actions()

    def on_progress(self, index: int, token_text: str, fraction: float, message: str) -> None:
        """Store the progress of the attempt that runs in a slot."""
        attempt = self._slots[index].current
        if attempt is not None and attempt.token_text == token_text:
            attempt.fraction, attempt.message = fraction, message

    def on_report(self, index: int, report: Report, now_ms: int) -> list[Action]:
        """Handle the end of an attempt. Nothing of it runs any more, and raftd has read all its output."""
        self._now_ms = now_ms
        slot = self._slots[index]
        attempt = slot.current
        if attempt is None or attempt.token_text != report.token:
            return [LogError(f"slot {index} reports the end of {report.token}, which it does not run")]
        if report.has_output:
            self._do(ContinueSlot(index))
        attempt.report = report
        if report.sigterm and attempt.stop_outcome is None:
            # For example, systemd stops a node by sending SIGTERM to all its processes. The program may then end before
            # raftd knows that the node shuts down. If raftd learns it soon, the attempt does not count as failed.
            self._leave_slot(attempt, Phase.INTERRUPTED)
            self._start_timer(attempt, SIGTERM_WAIT_MS)
        else:
            self._end(attempt, report)
        if slot.unsent and len(slot.sent) <= slot.resend_at:
            self._send(slot)
        return self._take_actions()

    def on_crash(self, index: int, outcome: AttemptOutcome, reason: str, now_ms: int) -> list[Action]:
        """Handle the end of the process that takes the attempts of a slot from the queue. The slot's own process lives.

        If an attempt ran, it gets this outcome. raftd has read all its output.
        """
        self._now_ms = now_ms
        slot = self._slots[index]
        crash = partial(self._crash, slot, outcome, reason)
        self._take_back(slot, crash, partial(self._do, ContinueSlot(index)))
        return self._take_actions()

    def on_slot_ended(self, index: int, outcome: AttemptOutcome, reason: str, now_ms: int) -> list[Action]:
        """Handle the end of a slot's process and of everything below it. Another process will take its place.

        If an attempt ran, it gets this outcome. raftd has read all reports and all output.
        """
        self._now_ms = now_ms
        slot = self._slots[index]
        slot.process, slot.has_lease = SlotProcess.ABSENT, False
        self._take_back(slot, partial(self._crash, slot, outcome, reason))
        return self._take_actions()

    # --- answers to actions -----------------------------------------------------------------------------------------

    def on_taken_back(self, index: int, token_texts: Collection[str], now_ms: int) -> list[Action]:
        """Handle the answer to ``TakeBack``: these attempts were in the queue, and are not any more."""
        self._now_ms = now_ms
        slot = self._slots[index]
        before = slot.current
        back = [attempt for attempt in slot.sent if attempt.token_text in token_texts]
        slot.sent = deque(attempt for attempt in slot.sent if attempt.token_text not in token_texts)
        self._return_to_unsent(slot, back)
        if slot.current is not before:
            self._begin_next(slot)  # the process has already begun this one
        decisions, slot.decisions = slot.decisions or (), None
        for decide in decisions:
            decide()
        if not slot.sent:
            self._send(slot)
        return self._take_actions()

    def on_queue_full(self, index: int, first: Attempt, now_ms: int) -> list[Action]:
        """Handle an incomplete ``Send``: the queue had no room for this attempt and those after it."""
        self._now_ms = now_ms
        slot = self._slots[index]
        back = [slot.sent.pop()]
        while back[-1] is not first:
            back.append(slot.sent.pop())
        self._return_to_unsent(slot, back[::-1])
        slot.resend_at = len(slot.sent) // 2
        return self._take_actions()

    def on_stored(self, token: FencingToken, stored: BlobRef | str, now_ms: int) -> list[Action]:
        """Handle the answer to ``StoreResult``: the blob, or why it can never be stored."""
        self._now_ms = now_ms
        attempt = self._attempts[token]
        report = attempt.report
        assert report is not None
        if isinstance(stored, str):
            self._finish(attempt, AttemptOutcome.FAILED, report.reason or stored)
        else:
            self._finish(attempt, REPORTED_AS[report.outcome], report.reason, stored)
        return self._take_actions()

    def on_timer(self, key: TimerKey, now_ms: int) -> list[Action]:
        """Handle a timer that has fired."""
        self._now_ms = now_ms
        if isinstance(key, int):
            self._remove_idle(self._slots[key])
            return self._take_actions()
        attempt = self._attempts[key]
        attempt.has_timer = False
        if attempt.phase is Phase.INTERRUPTED:
            assert attempt.report is not None
            self._end(attempt, attempt.report)
        elif attempt.stop_outcome is None:
            self._decide(attempt, self._time_out)
        elif attempt.phase is Phase.STORING:
            self._finish(attempt, attempt.stop_outcome, attempt.stop_reason)
        else:
            self._decide(attempt, self._kill)
        return self._take_actions()

    # --- events in the node -----------------------------------------------------------------------------------------

    def fail(self, token: FencingToken, why: str, now_ms: int) -> list[Action]:
        """Stop an attempt that runs, and let it fail for this reason. Ignore it if it is being stopped already."""
        self._now_ms = now_ms
        attempt = self._attempts.get(token)
        if attempt is not None and attempt.phase is Phase.SENT:
            self._begin_stop(AttemptOutcome.FAILED, why, self._grace_ms, attempt)
        return self._take_actions()

    def signal(self, token: FencingToken, number: int, now_ms: int) -> list[Action]:
        """Send a signal to the program of an attempt. Do nothing if it does not run."""
        self._now_ms = now_ms
        attempt = self._attempts.get(token)
        if attempt is not None:
            self._decide(attempt, partial(self._signal, number))
        return self._take_actions()

    def begin_waiting(self, token: FencingToken, now_ms: int) -> list[Action]:
        """Let an attempt wait for other tasks, until ``end_waiting`` was called as often as this method.

        Raises:
            StaleToken: this node does not run the attempt.
            TooManyWaiting: too many attempts of this node wait.
        """
        self._now_ms = now_ms
        attempt = self._attempts.get(token)
        if attempt is None:
            raise StaleToken(f"this node does not run the attempt {token}")
        if token not in self._waits:
            occupied = sum(self._attempts[waiting].slot_count for waiting in self.waiting())
            if occupied + attempt.slot_count > MAX_WAITING:
                raise TooManyWaiting(
                    f"t{attempt.assignment.task_id} cannot wait for other tasks: the tasks that already wait on this "
                    f"node occupy {occupied} slots, and the limit is {MAX_WAITING}",
                    try_="do not wait for other tasks inside this task, or nest the calls less deeply",
                )
            self._decide(attempt, self._return_unsent)
            self._do(ReportWaiting(0))
        self._waits[token] += 1
        return self._take_actions()

    def end_waiting(self, token: FencingToken) -> list[Action]:
        """See ``begin_waiting``."""
        self._waits[token] -= 1
        if self._waits[token]:
            return []
        del self._waits[token]
        return [ReportWaiting(RESUME_MS)]

    # --- decisions --------------------------------------------------------------------------------------------------

    def _do(self, action: Action) -> None:
        self._actions.append(action)

    def _take_actions(self) -> list[Action]:
        actions, self._actions = self._actions, []
        return actions

    def _decide(self, attempt: Attempt, decide: Callable[[Attempt], None]) -> None:
        """Call ``decide`` when it is known whether the attempt has begun. If its phase is ``SENT`` then, it has."""
        if attempt.phase is Phase.SENT:
            self._take_back(self._slots[attempt.assignment.slot], partial(decide, attempt))
        else:
            decide(attempt)

    def _take_back(self, slot: Slot, *decisions: Callable[[], None]) -> None:
        """Take back the queue of a slot's process, then call ``decisions``. If nothing was sent, call them at once."""
        if slot.sent:
            if slot.decisions is None:
                slot.decisions = []
                self._do(TakeBack(slot.index))
            slot.decisions += decisions
        else:
            for decide in decisions:
                decide()

    def _refusal(self, assignment: Assignment) -> str:
        if self._closed:
            return f"node {self._name} is shutting down"
        if not 0 <= assignment.slot < self._own_count + MAX_WAITING:
            return f"node {self._name} has no slot {assignment.slot}"
        if assignment.kind not in self._kinds:
            return f"node {self._name} does not offer tasks of kind {assignment.kind!r}"
        return ""

    def _use_slot(self, index: int) -> Slot:
        """Return the slot with this index for a new attempt. An added slot gets a process if it has none."""
        while len(self._slots) <= index:
            self._slots.append(Slot(len(self._slots)))
        if index >= self._own_count:
            self._do(StopTimer(index))
            self._do(AddSlot(index))
        return self._slots[index]

    def _remove_idle(self, slot: Slot) -> None:
        if slot.process is SlotProcess.READY:
            slot.process = SlotProcess.DYING
        self._do(RemoveSlot(slot.index))

    def _send(self, slot: Slot) -> None:
        """Send the unsent attempts of a slot, if its process accepts them and the lease is valid.

        Call this only if the process is idle or has just ended an attempt. Otherwise a process with a long attempt
        would get those behind it again after each renewal of the lease.
        """
        if not slot.unsent or slot.process is not SlotProcess.READY or self._closed:
            return
        if self._now_ms >= self._deadline_ms:
            return
        if slot.has_lease:
            slot.has_lease = False
            self._do(SetSlotLease(slot.index, 0))
        attempts = tuple(slot.unsent)
        slot.unsent.clear()
        for attempt in attempts:
            attempt.phase = Phase.SENT
        is_idle = not slot.sent
        slot.sent += attempts
        slot.resend_at = len(slot.sent)
        self._do(Send(slot.index, attempts, self._deadline_ms))
        if is_idle:
            self._begin_next(slot)

    def _return_to_unsent(self, slot: Slot, attempts: Sequence[Attempt]) -> None:
        """Record that the process of a slot does not have these attempts."""
        for attempt in attempts:
            attempt.phase = Phase.UNSENT
            attempt.started_at_ms = 0
            self._stop_timer(attempt)
        slot.unsent.extendleft(reversed(attempts))

    def _return_unsent(self, attempt: Attempt) -> None:
        """Return the attempts behind this one to the leader, because this one may wait for them."""
        slot = self._slots[attempt.assignment.slot]
        if slot.sent and slot.sent[-1] is attempt:
            for unsent in list(slot.unsent):
                self._finish(unsent, AttemptOutcome.WITHDRAWN)

    def _begin_next(self, slot: Slot) -> None:
        """Record that the process of a slot begins the first of its attempts now. It may do so a little later."""
        if slot.sent:
            attempt = slot.sent[0]
            attempt.started_at_ms = self._now_ms
            self._do(BeginOutput(attempt))
            if attempt.assignment.run_timeout_ms:
                self._start_timer(attempt, attempt.assignment.run_timeout_ms)

    # --- stopping ---------------------------------------------------------------------------------------------------

    def _stop(self, reason: StopReason, attempt: Attempt) -> None:
        if attempt.stop_outcome is not None:
            return
        if reason is StopReason.WITHDRAWN and attempt.phase is not Phase.UNSENT:
            return
        attempt.stopping = reason
        why = ""
        if reason is StopReason.TIMED_OUT:
            why = f"ran longer than its timeout of {attempt.assignment.run_timeout_ms / 1000:g} s"
        self._begin_stop(STOPPED_AS[reason], why, self._grace_ms, attempt)

    def _time_out(self, attempt: Attempt) -> None:
        if (
            attempt.phase is Phase.SENT
        ):  # otherwise the process was busy for the whole time and has not begun it
            self._stop(StopReason.TIMED_OUT, attempt)

    def _begin_stop(self, outcome: AttemptOutcome, why: str, grace_ms: int, attempt: Attempt) -> None:
        """Stop an attempt if it runs, and end it at once if it does not. Do nothing if it is being stopped already."""
        if attempt.stop_outcome is not None:
            return
        attempt.stop_outcome, attempt.stop_reason = outcome, why
        if attempt.phase is Phase.SENT:
            self._do(StopAttempt(attempt))
            self._start_timer(attempt, grace_ms + TERM_MARGIN_MS)
        else:
            self._finish(attempt, outcome, why)

    def _signal(self, number: int, attempt: Attempt) -> None:
        if self._is_latest(attempt):
            self._do(SignalAttempt(attempt, number))

    def _is_latest(self, attempt: Attempt) -> bool:
        """Return whether the slot runs this attempt. If not, it has not begun, or it has ended and another one runs."""
        sent = self._slots[attempt.assignment.slot].sent
        return bool(sent) and sent[-1] is attempt

    def _kill(self, attempt: Attempt) -> None:
        """Kill the slot's process, if it runs this attempt."""
        slot = self._slots[attempt.assignment.slot]
        if self._is_latest(attempt):
            # Set the reason now: the slot may still report that its program was killed, before it is killed itself.
            attempt.stop_reason = attempt.stop_reason or KILLED
            slot.process = SlotProcess.DYING
            self._do(KillSlot(slot.index))

    def _drop(self, attempt: Attempt) -> None:
        """End a discarded attempt."""
        if attempt.phase is Phase.SENT:
            self._kill(attempt)
        else:
            self._finish(attempt, AttemptOutcome.LOST)

    def _crash(self, slot: Slot, outcome: AttemptOutcome, reason: str) -> None:
        """End the attempt that had begun in a process which has ended."""
        for attempt in list(slot.sent):
            if attempt.stop_outcome is None or outcome is AttemptOutcome.LOST:
                self._finish(attempt, outcome, reason)
            else:
                self._finish(attempt, attempt.stop_outcome, attempt.stop_reason or reason)

    # --- the end of an attempt --------------------------------------------------------------------------------------

    def _end(self, attempt: Attempt, report: Report) -> None:
        """End an attempt as its report says: at once if the result is small, otherwise after it is stored."""
        stop = attempt.stop_outcome
        # If this node has decided that the attempt fails, it does not matter how it has ended.
        is_stopped = stop is not None and (
            stop is AttemptOutcome.FAILED or report.outcome == "stopped" or report.sigterm
        )
        has_file = report.result == "file"
        if has_file and (is_stopped or attempt.discarded):
            self._do(RemoveResult(report.path))
        if stop is not None and is_stopped:
            self._finish(attempt, stop, attempt.stop_reason or report.reason)
        elif has_file and not attempt.discarded:
            self._leave_slot(attempt, Phase.STORING)
            self._do(StoreResult(attempt, report.path))
            if (
                stop is not None
            ):  # it has ended by itself after a stop was requested: do not store for longer than this
                self._start_timer(attempt, self._grace_ms)
        else:
            result = report.data if report.result == "inline" else None
            self._finish(attempt, REPORTED_AS[report.outcome], report.reason, result)

    def _finish(
        self,
        attempt: Attempt,
        outcome: AttemptOutcome,
        reason: str = "",
        result: bytes | BlobRef | None = None,
    ) -> None:
        """Report the end of an attempt, unless it was discarded. Call this only if nothing of it runs any more."""
        del self._attempts[attempt.assignment.token]
        self._leave_slot(attempt, Phase.ENDED)
        ended = None if attempt.discarded else attempt.end(outcome, reason, result, self._now_ms)
        slot = self._slots[attempt.assignment.slot]
        self._do(EndAttempt(attempt, ended, slot.attempt_count > slot.refill_at))

    def _leave_slot(self, attempt: Attempt, phase: Phase) -> None:
        """Move an attempt that does not run out of its slot, so that the next one can begin."""
        self._stop_timer(attempt)
        before, attempt.phase = attempt.phase, phase
        slot = self._slots[attempt.assignment.slot]
        if before is Phase.SENT:
            slot.sent.remove(attempt)
            self._begin_next(slot)
        elif before is Phase.UNSENT:
            slot.unsent.remove(attempt)
        else:
            return
        if slot.index >= self._own_count and not slot.attempt_count:
            self._do(StartTimer(slot.index, IDLE_MS))

    def _start_timer(self, attempt: Attempt, delay_ms: int) -> None:
        attempt.has_timer = True
        self._do(StartTimer(attempt.assignment.token, delay_ms))

    def _stop_timer(self, attempt: Attempt) -> None:
        if attempt.has_timer:
            attempt.has_timer = False
            self._do(StopTimer(attempt.assignment.token))
