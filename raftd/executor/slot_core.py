"""The slots of a node as a pure core: it decides which attempts are sent, stopped, killed and reported.

``SlotCore`` gets events as calls of its methods, and acts by calling its ``SlotPort``. It does no input or output
itself, so tests can try every order of events. ``slot_pool.SlotPool`` is the port that leads to real processes.

An attempt is in one of these phases (``slot_states.Phase``). It begins in UNSENT, and the core forgets it in ENDED.

    phase        event                                                     next phase
    -----------  --------------------------------------------------------  -----------
    UNSENT       its process can take it, and the lease is valid           SENT
                 it is stopped or discarded, or the one before it waits    ENDED
    SENT         it is taken back from the queue                           UNSENT
                 it is stopped, or times out: SIGTERM, and later a kill    SENT
                 it is discarded: a kill                                   SENT
                 report: a SIGTERM that raftd has not sent has ended it    INTERRUPTED
                 report: its result is in a file, and is still needed      STORING
                 any other report, or its process ends                     ENDED
    INTERRUPTED  SIGTERM_WAIT_MS have passed: the report counts now        STORING or ENDED
                 it is stopped or discarded                                ENDED
    STORING      the result is stored, or can never be stored              ENDED
                 it is stopped or discarded, or its grace period ends      ENDED

The process of a slot (``slot_states.SlotProcessState``) begins in ABSENT, and gets attempts only in READY.

    state        event                                                     next state
    -----------  --------------------------------------------------------  -----------
    ABSENT       a new process says that it is ready                       READY
    READY        the core kills it, or removes an idle added slot          DYING
    any          the process and everything below it has ended             ABSENT

raftd sends several attempts to the process of a slot. They wait in a queue in the kernel, and the process takes the
next one without asking. So SENT does not say whether an attempt has begun. If a decision depends on that, the core
first takes the queue back. Example: 4, 5 and 6 are SENT, and 5 must be stopped. If the queue still has 5 and 6, then 5
has not begun and ends at once. If it has only 6, then 5 runs or has just ended, and the report of 4 is on its way.

All times are readings of ``SlotPort.now_ms``.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from hmac import compare_digest
from typing import Protocol

from raftd.errors import StaleToken, TooManyWaiting
from raftd.executor.slot_states import (
    REPORTED_AS,
    STOPPED_AS,
    AttemptState,
    Phase,
    Report,
    RunningAttempt,
    SlotProcessState,
    SlotState,
)
from raftd.scheduler.state.attach import MAX_WAITING, Assignment, AttemptEnded
from raftd.scheduler.state.model import AttemptOutcome, BlobRef, FencingToken, StopReason

IDLE_MS = 10_000
"""How long to keep the process of an added slot after its last attempt, because the next one often comes soon."""

RESUME_MS = 50
"""How long to wait before the leader is told that an attempt does not wait any more. Many attempts end or wait again
within this time, and then the leader need not be told."""

SIGTERM_WAIT_MS = 1_000
"""After a SIGTERM that raftd did not send, wait this long: the node may be about to shut down, too."""

TERM_MARGIN_MS = 250
"""Added to the grace period, so that the end of a task that ends at the last moment can still be reported."""


class SlotPort(Protocol):
    """What the core can do. No method may call the core before it returns: the core is in the middle of an event."""

    def now_ms(self) -> int:
        """Return the time on the clock of leases."""

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Callable[[], None]:
        """Start a timer, and return a function that cancels it."""

    def send(self, attempt: AttemptState, deadline_ms: int) -> bool:
        """Put an attempt into the queue of its slot; return False if that is full. It must begin before this time."""

    def take_back(self, slot: int) -> Collection[str]:
        """Remove all attempts from the queue of a slot, and return their ``token_text``."""

    def stop(self, attempt: AttemptState) -> None:
        """Ask the slot's process to stop this attempt, with SIGTERM. If another attempt runs, this does nothing."""

    def signal(self, attempt: AttemptState, number: int) -> None:
        """Send a signal to the program of this attempt, which runs."""

    def kill(self, slot: int) -> None:
        """Kill the slot's process and everything below it. The supervisor starts another one."""

    def set_slot_lease(self, slot: int, deadline_ms: int) -> None:
        """Let the slot's process run until this time, even if the lease of the node ends before; 0: no longer."""

    def continue_slot(self, slot: int) -> None:
        """Tell the slot's process, which waits for this, that it may take the next attempt."""

    def set_added(self, slot: int, enabled: bool) -> None:
        """Keep a process running for an added slot, or end that process."""

    def capture_output(self, attempt: AttemptState) -> None:
        """From now on, the output of the slot belongs to this attempt. This can happen twice, if it was taken back."""

    def store_result(self, attempt: AttemptState, path: bytes) -> None:
        """Begin to store the result of an attempt whose output is complete. Call ``SlotCore.on_stored`` later."""

    def remove_result(self, path: bytes) -> None:
        """Remove the file of a result that is not needed."""

    def end_attempt(self, attempt: AttemptState, ended: AttemptEnded | None, can_wait: bool) -> None:
        """Forget an attempt of which nothing runs any more, stop storing its result, and report its end.

        Args:
            ended: what to report to the leader; None if the attempt was discarded.
            can_wait: whether the slot still has enough attempts, so that the report can wait for a moment.
        """

    def report_waiting(self) -> None:
        """Tell the leader which attempts wait for other tasks."""


class SlotCore:
    """Decides what happens in the slots of a node.

    An attempt can say that it waits for other tasks (``declare_waiting``). It still occupies its slot. Meanwhile the
    leader may use an *added slot*, so that the node runs as many tasks as before. The process of an added slot starts
    with its first attempt, and ends when it has had no attempt for some time.

    Args:
        name: the name of the node.
        slot_count: how many slots the node has without added ones.
        kinds: the kinds of task that the node offers.
        stop_grace_ms: the time between SIGTERM and SIGKILL, for attempts that do not have their own.
    """

    def __init__(
        self, port: SlotPort, name: str, slot_count: int, kinds: Collection[str], stop_grace_ms: int
    ) -> None:
        self._port = port
        self._name = name
        self._base_count = slot_count
        self._kinds = frozenset(kinds)
        self._grace_ms = stop_grace_ms
        # Added slots are at the end. They stay there without a process when they are not needed: they still know which
        # attempts they have accepted.
        self._slots = [SlotState(index) for index in range(slot_count)]
        self._attempts: dict[FencingToken, AttemptState] = {}
        self._waits: Counter[FencingToken] = Counter()  # how often each attempt has said that it waits
        self._deadline_ms = 0
        self._closed = False

    # --- questions --------------------------------------------------------------------------------------------------

    @property
    def deadline_ms(self) -> int:
        """When the lease ends."""
        return self._deadline_ms

    @property
    def slots_ready(self) -> int:
        """How many of the node's own slots have a process that accepts attempts. Added slots do not count."""
        return sum(slot.process is SlotProcessState.READY for slot in self._slots[: self._base_count])

    @property
    def is_closed(self) -> bool:
        """Whether the node shuts down."""
        return self._closed

    @property
    def is_empty(self) -> bool:
        """Whether all attempts have ended, also the discarded ones."""
        return not self._attempts

    @property
    def grace_left_ms(self) -> int:
        """How long it takes until the last grace period ends."""
        return max([0, *(attempt.kill_at_ms - self._port.now_ms() for attempt in self._attempts.values())])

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

    def is_running(self, token: FencingToken) -> bool:
        """Return whether the attempt with this token is here and has not ended."""
        return token in self._attempts and not self._attempts[token].discarded

    def has_token(self, token: FencingToken, value: str) -> bool:
        """Return whether an attempt is here, has not ended, and has the access token that a caller shows."""
        return self.is_running(token) and compare_digest(self._attempts[token].assignment.access_token, value)

    def waiting(self) -> tuple[FencingToken, ...]:
        """Return the attempts that wait for other tasks, in ascending order."""
        return tuple(sorted(token for token in self._waits if token in self._attempts))

    def current(self, index: int) -> AttemptState | None:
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

    def set_deadline(self, deadline_ms: int, attempts: Mapping[FencingToken, int]) -> None:
        """Set when the lease ends. If it is valid, unsent attempts can begin.

        Args:
            attempts: the attempts whose own lease ends later, and when.
        """
        self._deadline_ms = deadline_ms
        for slot in self._slots:
            if len(slot.sent) > 1:
                # The requests in the queue contain the old deadline. They are sent again when the current attempt ends.
                self._take_back(slot)
            elif slot.sent and slot.sent[0].assignment.token in attempts:
                # The supervisor knows only processes, not attempts. So the process can have the lease of its attempt
                # only while it has no other one. It does not matter if the attempt has just ended.
                slot.has_lease = True
                self._port.set_slot_lease(slot.index, attempts[slot.sent[0].assignment.token])
            if not slot.sent:
                self._send(slot)

    def assign(self, assignment: Assignment) -> None:
        """Accept an attempt. It begins when its slot is free and the lease is valid.

        A stale or repeated assignment is ignored. An attempt that this node cannot run ends as ``not_started``.
        """
        if self.is_stale(assignment):
            return
        attempt = AttemptState(assignment, str(assignment.token))
        if rejection := self._validate(assignment):
            ended = attempt.end(AttemptOutcome.NOT_STARTED, rejection, None, self._port.now_ms())
            self._port.end_attempt(attempt, ended, False)
            return
        slot = self._ensure_slot(assignment.slot)
        slot.newest = assignment.token
        self._attempts[assignment.token] = attempt
        slot.unsent.append(attempt)
        slot.refill_at = slot.attempt_count // 2
        if assignment.stop is not None:
            self._stop(attempt, assignment.stop)
        elif not slot.sent:
            self._send(slot)
        elif slot.sent[-1].assignment.token in self._waits:
            self._retract_after(slot.sent[-1])

    def stop(self, token: FencingToken, reason: StopReason) -> None:
        """Stop an attempt: SIGTERM, then SIGKILL after the grace period. Ignore unknown tokens and repeated stops.

        ``StopReason.WITHDRAWN`` stops only an attempt that has not begun.
        """
        attempt = self._attempts.get(token)
        if attempt is not None:
            with self._queues_taken_back([attempt]):
                self._stop(attempt, reason)

    def discard(self, tokens: Iterable[FencingToken]) -> None:
        """Kill attempts at once and do not report their ends, because they do not count for the cluster any more."""
        attempts = [self._attempts[token] for token in tokens if self.is_running(token)]
        with self._queues_taken_back(attempts):
            for attempt in attempts:
                attempt.discarded = True
                if attempt.phase is Phase.SENT:
                    self._kill(attempt)
                else:
                    self._finish(attempt, AttemptOutcome.LOST)

    def shut_down(self, reason: str, limit_ms: int | None = None) -> None:
        """Stop all attempts and accept no more, because this node shuts down.

        Args:
            limit_ms: the time until SIGKILL, also for attempts that have asked for more and are already being stopped.
                With None, each attempt has its own grace period.
        """
        self._closed = True
        attempts = list(self._attempts.values())
        with self._queues_taken_back(attempts):
            for attempt in attempts:
                grace_ms = self._grace_period_ms(attempt) if limit_ms is None else limit_ms
                # If no user has cancelled the task, the scheduler treats this outcome as a returned attempt, and starts
                # the task elsewhere without using up one of its retries.
                self._begin_stop(attempt, AttemptOutcome.CANCELLED, reason, grace_ms)
                if attempt.phase is Phase.SENT and attempt.kill_at_ms > self._port.now_ms() + grace_ms:
                    self._start_grace(attempt, grace_ms, "when its node shut down")

    # --- events from the slots --------------------------------------------------------------------------------------

    def on_slot_ready(self, index: int) -> None:
        """Use the process of a slot, which accepts attempts now."""
        slot = self._slots[index]
        if slot.process is SlotProcessState.ABSENT:
            slot.process = SlotProcessState.READY
            self._send(slot)

    def on_progress(self, index: int, token_text: str, fraction: float, message: str) -> None:
        """Store the progress of the attempt that runs in a slot."""
        attempt = self._slots[index].current
        if attempt is not None and attempt.token_text == token_text:
            attempt.fraction, attempt.message = fraction, message

    def on_report(self, index: int, report: Report) -> bool:
        """Handle the end of an attempt. Nothing of it runs any more, and raftd has read all its output.

        Returns:
            False if the report was ignored, because the slot does not run this attempt.
        """
        slot = self._slots[index]
        attempt = slot.current
        if attempt is None or attempt.token_text != report.token:
            return False
        if report.has_output:
            self._port.continue_slot(index)
        attempt.report = report
        if report.sigterm and attempt.stop_outcome is None:
            # For example, systemd stops a node by sending SIGTERM to all its processes. The program may then end before
            # raftd knows that the node shuts down. If raftd learns it soon, the attempt does not count as failed.
            self._leave_slot(attempt, Phase.INTERRUPTED)
            self._start_timer(attempt, SIGTERM_WAIT_MS, lambda: self._apply_report(attempt, report))
        else:
            self._apply_report(attempt, report)
        if slot.unsent and len(slot.sent) <= slot.resend_at:
            self._send(slot)
        return True

    def on_crash(self, index: int, outcome: AttemptOutcome, reason: str) -> None:
        """Handle the end of the process that takes the attempts of a slot from the queue. The slot's own process lives.

        If an attempt ran, it gets this outcome. raftd has read all its output.
        """
        self._crash(self._slots[index], outcome, reason)
        self._port.continue_slot(index)

    def on_slot_exited(self, index: int, outcome: AttemptOutcome, reason: str) -> None:
        """Handle the end of a slot's process and of everything below it. Another process will take its place.

        If an attempt ran, it gets this outcome. raftd has read all reports and all output.
        """
        slot = self._slots[index]
        slot.process, slot.has_lease = SlotProcessState.ABSENT, False
        self._crash(slot, outcome, reason)

    # --- events in the node -----------------------------------------------------------------------------------------

    def on_stored(self, attempt: AttemptState, stored: BlobRef | str) -> None:
        """Handle the end of ``SlotPort.store_result``: the blob, or why it can never be stored."""
        report = attempt.report
        assert report is not None
        if isinstance(stored, str):
            self._finish(attempt, AttemptOutcome.FAILED, report.reason or stored)
        else:
            self._finish(attempt, REPORTED_AS[report.outcome], report.reason, stored)

    def fail(self, attempt: AttemptState, reason: str) -> bool:
        """Stop an attempt that runs, and let it fail for this reason. Return False if it has ended or is stopping."""
        if attempt.phase is not Phase.SENT or attempt.stop_outcome is not None:
            return False
        self._begin_stop(attempt, AttemptOutcome.FAILED, reason, self._grace_period_ms(attempt))
        return True

    def signal(self, token: FencingToken, number: int) -> bool:
        """Send a signal to the program of an attempt; return False if it does not run."""
        attempt = self._attempts.get(token)
        if attempt is None:
            return False
        with self._queues_taken_back([attempt]):
            is_running = self._is_latest(attempt)
            if is_running:
                self._port.signal(attempt, number)
        return is_running

    @contextmanager
    def declare_waiting(self, token: FencingToken) -> Iterator[None]:
        """During the ``with`` block, this attempt waits for other tasks, and other attempts can run in its place.

        Raises:
            StaleToken: this node does not run the attempt.
            TooManyWaiting: too many attempts of this node wait.
        """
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
            self._retract_after(attempt)
            self._port.report_waiting()
        self._waits[token] += 1
        try:
            yield
        finally:
            self._waits[token] -= 1
            if not self._waits[token]:
                del self._waits[token]
                self._port.call_later(RESUME_MS, self._port.report_waiting)

    # --- sending and taking back ------------------------------------------------------------------------------------

    def _validate(self, assignment: Assignment) -> str:
        if self._closed:
            return f"node {self._name} is shutting down"
        if not 0 <= assignment.slot < self._base_count + MAX_WAITING:
            return f"node {self._name} has no slot {assignment.slot}"
        if assignment.kind not in self._kinds:
            return f"node {self._name} does not offer tasks of kind {assignment.kind!r}"
        return ""

    def _ensure_slot(self, index: int) -> SlotState:
        """Return the slot with this index for a new attempt. An added slot gets a process if it has none."""
        while len(self._slots) <= index:
            self._slots.append(SlotState(len(self._slots)))
        if index >= self._base_count:
            self._stop_timer(self._slots[index])
            self._port.set_added(index, True)
        return self._slots[index]

    def _remove_idle(self, slot: SlotState) -> None:
        if slot.process is SlotProcessState.READY:
            slot.process = SlotProcessState.DYING
        self._port.set_added(slot.index, False)

    def _send(self, slot: SlotState) -> None:
        """Send the unsent attempts of a slot, if its process accepts them and the lease is valid.

        Call this only if the process is idle or has just ended an attempt. Otherwise a process with a long attempt
        would get those behind it again after each renewal of the lease.
        """
        if not slot.unsent or slot.process is not SlotProcessState.READY or self._closed:
            return
        if self._port.now_ms() >= self._deadline_ms:
            return
        if slot.has_lease:
            slot.has_lease = False
            self._port.set_slot_lease(slot.index, 0)
        is_idle = not slot.sent
        while slot.unsent and self._port.send(slot.unsent[0], self._deadline_ms):
            slot.unsent[0].phase = Phase.SENT
            slot.sent.append(slot.unsent.popleft())
        slot.resend_at = len(slot.sent) // 2 if slot.unsent else len(slot.sent)
        if is_idle:
            self._mark_next_started(slot)

    def _take_back(self, slot: SlotState) -> None:
        """Take back the queue of a slot's process. Afterwards, all attempts in ``slot.sent`` have begun."""
        token_texts = self._port.take_back(slot.index)
        previous = slot.current
        unstarted = [attempt for attempt in slot.sent if attempt.token_text in token_texts]
        slot.sent = deque(attempt for attempt in slot.sent if attempt.token_text not in token_texts)
        for attempt in unstarted:
            attempt.phase = Phase.UNSENT
            attempt.started_at_ms = 0
            self._stop_timer(attempt)
        slot.unsent.extendleft(reversed(unstarted))
        if slot.current is not previous:
            self._mark_next_started(slot)  # the process has already begun this one

    @contextmanager
    def _queues_taken_back(self, attempts: Iterable[AttemptState]) -> Iterator[None]:
        """In the ``with`` block, each of these attempts has begun if its phase is ``SENT``.

        After the block, a process that has nothing left to run gets the unsent attempts of its slot again.
        """
        indexes = {attempt.assignment.slot for attempt in attempts if attempt.phase is Phase.SENT}
        slots = [self._slots[index] for index in sorted(indexes)]
        for slot in slots:
            self._take_back(slot)
        yield
        for slot in slots:
            if not slot.sent:
                self._send(slot)

    def _retract_after(self, attempt: AttemptState) -> None:
        """Return the later attempts of its slot to the leader, because this attempt may wait for them."""
        with self._queues_taken_back([attempt]):
            if self._is_latest(attempt):
                for unsent in list(self._slots[attempt.assignment.slot].unsent):
                    self._finish(unsent, AttemptOutcome.WITHDRAWN)

    def _mark_next_started(self, slot: SlotState) -> None:
        """Record that the process of a slot begins the first of its attempts now. It may do so a little later."""
        if slot.sent:
            attempt = slot.sent[0]
            attempt.started_at_ms = self._port.now_ms()
            self._port.capture_output(attempt)
            # It can be stopped before raftd reads the report of the one before it. Keep the timer of that stop.
            if attempt.assignment.run_timeout_ms and attempt.stop_outcome is None:
                self._start_timer(attempt, attempt.assignment.run_timeout_ms, lambda: self._time_out(attempt))

    # --- stopping ---------------------------------------------------------------------------------------------------

    def _stop(self, attempt: AttemptState, reason: StopReason) -> None:
        if attempt.stop_outcome is not None:
            return
        if reason is StopReason.WITHDRAWN and attempt.phase is not Phase.UNSENT:
            return
        attempt.stopping = reason
        message = ""
        if reason is StopReason.TIMED_OUT:
            message = f"ran longer than its timeout of {attempt.assignment.run_timeout_ms / 1000:g} s"
        self._begin_stop(attempt, STOPPED_AS[reason], message, self._grace_period_ms(attempt))

    def _grace_period_ms(self, attempt: AttemptState) -> int:
        return attempt.assignment.grace_ms or self._grace_ms

    def _time_out(self, attempt: AttemptState) -> None:
        with self._queues_taken_back([attempt]):
            # If it was still in the queue, the process was busy for the whole time and has not begun it.
            if attempt.phase is Phase.SENT:
                self._stop(attempt, StopReason.TIMED_OUT)

    def _begin_stop(self, attempt: AttemptState, outcome: AttemptOutcome, reason: str, grace_ms: int) -> None:
        """Stop an attempt if it runs, and end it at once if it does not. Do nothing if it is being stopped already."""
        if attempt.stop_outcome is not None:
            return
        attempt.stop_outcome, attempt.stop_reason = outcome, reason
        if attempt.phase is Phase.SENT:
            # If the next attempt has begun, SIGTERM would reach its handler. `fail` keeps the queue, so it cannot tell.
            if outcome is AttemptOutcome.FAILED or self._is_latest(attempt):
                self._port.stop(attempt)
            self._start_grace(attempt, grace_ms, f"within the grace period of {grace_ms / 1000:g} s")
        else:
            self._finish(attempt, outcome, reason)

    def _start_grace(self, attempt: AttemptState, grace_ms: int, when: str) -> None:
        attempt.kill_at_ms = self._port.now_ms() + grace_ms
        self._start_timer(attempt, grace_ms + TERM_MARGIN_MS, lambda: self._on_grace_expired(attempt, when))

    def _on_grace_expired(self, attempt: AttemptState, when: str) -> None:
        with self._queues_taken_back([attempt]):
            if self._is_latest(attempt):
                # Set the reason now: the slot may still report that its program was killed, before it is killed itself.
                killed = f"killed because it had not ended {when}"
                attempt.killed_after_grace = True
                attempt.stop_reason = f"{attempt.stop_reason}; {killed}" if attempt.stop_reason else killed
            self._kill(attempt)

    def _is_latest(self, attempt: AttemptState) -> bool:
        """Return whether the slot runs this attempt. If not, it has not begun, or it has ended and another one runs."""
        sent = self._slots[attempt.assignment.slot].sent
        return bool(sent) and sent[-1] is attempt

    def _kill(self, attempt: AttemptState) -> None:
        """Kill the slot's process, if it runs this attempt."""
        slot = self._slots[attempt.assignment.slot]
        if self._is_latest(attempt):
            slot.process = SlotProcessState.DYING
            self._port.kill(slot.index)

    def _crash(self, slot: SlotState, outcome: AttemptOutcome, reason: str) -> None:
        """End the attempt that had begun in a process which has ended."""
        with self._queues_taken_back(slot.sent):
            for attempt in list(slot.sent):
                if attempt.stop_outcome is None or outcome is AttemptOutcome.LOST:
                    self._finish(attempt, outcome, reason)
                else:
                    self._finish(attempt, attempt.stop_outcome, attempt.stop_reason or reason)

    # --- the end of an attempt --------------------------------------------------------------------------------------

    def _apply_report(self, attempt: AttemptState, report: Report) -> None:
        """End an attempt as its report says: at once if the result is small, otherwise after it is stored."""
        stop = attempt.stop_outcome
        # If this node has decided that the attempt fails, it does not matter how it has ended.
        is_stopped = stop is not None and (
            stop is AttemptOutcome.FAILED or report.outcome == "stopped" or report.sigterm
        )
        has_file = report.result == "file"
        if has_file and (is_stopped or attempt.discarded):
            self._port.remove_result(report.path)
        if stop is not None and is_stopped:
            self._finish(attempt, stop, attempt.stop_reason or report.reason)
        elif has_file and not attempt.discarded:
            self._leave_slot(attempt, Phase.STORING)
            self._port.store_result(attempt, report.path)
            if stop is not None:
                # It has ended by itself after a stop was requested. The stop must still be over after the grace period.
                self._start_timer(
                    attempt, self._grace_ms, lambda: self._finish(attempt, stop, attempt.stop_reason)
                )
        else:
            result = report.data if report.result == "inline" else None
            self._finish(attempt, REPORTED_AS[report.outcome], report.reason, result)

    def _finish(
        self,
        attempt: AttemptState,
        outcome: AttemptOutcome,
        reason: str = "",
        result: bytes | BlobRef | None = None,
    ) -> None:
        """Report the end of an attempt, unless it was discarded. Call this only if nothing of it runs any more."""
        del self._attempts[attempt.assignment.token]
        self._leave_slot(attempt, Phase.ENDED)
        ended = None if attempt.discarded else attempt.end(outcome, reason, result, self._port.now_ms())
        slot = self._slots[attempt.assignment.slot]
        self._port.end_attempt(attempt, ended, slot.attempt_count > slot.refill_at)

    def _leave_slot(self, attempt: AttemptState, phase: Phase) -> None:
        """Move an attempt that does not run out of its slot, so that the next one can begin."""
        self._stop_timer(attempt)
        previous, attempt.phase = attempt.phase, phase
        slot = self._slots[attempt.assignment.slot]
        if previous is Phase.SENT:
            slot.sent.remove(attempt)
            self._mark_next_started(slot)
        elif previous is Phase.UNSENT:
            slot.unsent.remove(attempt)
        else:
            return
        if slot.index >= self._base_count and not slot.attempt_count:
            self._start_timer(slot, IDLE_MS, lambda: self._remove_idle(slot))

    def _start_timer(
        self, owner: AttemptState | SlotState, delay_ms: int, callback: Callable[[], None]
    ) -> None:
        """Start the timer of an attempt or a slot. Each has at most one."""

        def fire() -> None:
            owner.cancel_timer = None
            callback()

        self._stop_timer(owner)
        owner.cancel_timer = self._port.call_later(delay_ms, fire)

    def _stop_timer(self, owner: AttemptState | SlotState) -> None:
        if owner.cancel_timer is not None:
            owner.cancel_timer()
            owner.cancel_timer = None
