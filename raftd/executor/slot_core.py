"""Sans-I/O state machine for a node's slots: decides when attempts are sent, stopped, killed and reported.

Events enter ``SlotCore`` as method calls, and all effects go through a ``SlotPort``, so tests can explore every
interleaving. ``slot_pool.SlotPool`` implements the port with real processes.

An attempt starts in UNSENT and is dropped once it reaches FINISHED (``slot_states.Phase``):

    phase        event                                                     next phase
    -----------  --------------------------------------------------------  -----------
    UNSENT       the process can accept it and the lease is valid          SENT
                 stopped, discarded, or queued behind a waiting attempt    FINISHED
                 the node becomes unhealthy or requires a restart          FINISHED
    SENT         drained from the queue                                    UNSENT
                 stopped, failed or timed out: SIGTERM, later SIGKILL      SENT
                 discarded: SIGKILL                                        SENT
                 it has failed, and the slot stores its partial files      SENT
                 report: terminated by an external SIGTERM                 INTERRUPTED
                 report: the result file or stdout must be uploaded        STORING
                 any other report, or the process exits                    FINISHED
    INTERRUPTED  SIGTERM_WAIT_MS elapse: the report is applied             STORING or FINISHED
                 stopped or discarded                                      FINISHED
    STORING      the upload succeeds or fails permanently                  FINISHED
                 stopped, discarded, or the grace period expires           FINISHED

A slot process starts in ABSENT and receives attempts only in READY (``slot_states.SlotProcessState``):

    state        event                                                     next state
    -----------  --------------------------------------------------------  -----------
    ABSENT       a new process reports ready                               READY
    READY        the core stops its running attempt                        SIGNALLED
                 the core kills it, or removes an idle added slot          DYING
    SIGNALLED    it acknowledges the stop signal                           READY
                 the core kills it, or removes an idle added slot          DYING
    any          the whole process tree has exited                         ABSENT

Attempts are pipelined: raftd writes several to a socket queue, and the slot process dequeues them without a round trip.
A SENT attempt therefore may or may not have started. When the difference matters, the core first drains whatever is
still queued. For example, suppose 4, 5 and 6 are SENT and 5 must be stopped. If the queue still holds 5 and 6, then 5
never started and can finish immediately. If it holds only 6, then 5 is running or just finished, and the report for 4
is in flight.

A signal names no attempt, and may arrive after its attempt has finished. The core therefore signals a slot only while
its queue is empty, and sends it nothing more until it has acknowledged the signal or exited.

An attempt must not start before the supervisor can read its deadline, and the reset of its predecessor's longer lease.
The core therefore sends no attempt while messages to the supervisor are buffered (``SlotPort.has_backlog``).

A slot announces a failure before it stores the attempt's partial files (``on_storing_partial``). That report is final,
whether the upload then completes, is interrupted, or dies with the slot.

Only the node enforces a run timeout, because only it knows when the program has exited and its outputs are being
stored.

All times come from ``SlotPort.now_ms``.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from hmac import compare_digest
from typing import Protocol

from raftd.errors import StaleToken, TooManyWaiting
from raftd.executor.slot_states import (
    REPORT_OUTCOMES,
    STOP_OUTCOMES,
    AttemptState,
    Phase,
    Report,
    SlotProcessState,
    SlotState,
)
from raftd.scheduler.attach.messages import MAX_WAITING, Assignment, AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.records import BlobRef, FencingToken

IDLE_TIMEOUT_MS = 10_000
"""Idle timeout for an added slot's process, which is kept warm because another attempt often follows."""

RESUME_DEBOUNCE_MS = 50
"""Debounce delay before reporting that an attempt has stopped waiting. Many finish or wait again within it."""

SIGTERM_WAIT_MS = 1_000
"""How long to defer the outcome after an external SIGTERM, in case the node is about to shut down too."""

TERM_MARGIN_MS = 250
"""Added to the grace period so that a task that exits at the last moment can still be reported."""

ACKNOWLEDGE_MARGIN_MS = 10_000
"""How long an idle slot may take to acknowledge a stop signal, beyond its interpreter's grace period for exiting."""

DEQUEUE_TIMEOUT_MS = 10_000
"""How long past its run timeout an attempt may wait for a slot process that does not dequeue it."""

KILL_TIMEOUT_MS = 10_000
"""An attempt that survives SIGKILL for this long is considered blocked in the kernel."""

PARTIAL_UPLOAD_TIMEOUT_MS = 600_000
"""How long a failed attempt may keep its slot to store its partial files."""

PARTIAL_STOP_GRACE_MS = 2_000
"""How long that upload may take to stop. A slot that is packing a directory does not notice the request."""


class SlotPort(Protocol):
    """The core's side effects. The core is not reentrant, so no method may call back into it synchronously."""

    def now_ms(self) -> int:
        """Read the lease clock."""

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Callable[[], None]:
        """Start a timer, and return a function that cancels it."""

    def send(self, attempt: AttemptState, deadline_ms: int) -> bool:
        """Enqueue an attempt that must start before ``deadline_ms``. Return False if the slot's queue is full."""

    def drain_queue(self, slot: int) -> Collection[str]:
        """Drain a slot's queue and return the ``token_str`` of each removed attempt."""

    def stop(self, attempt: AttemptState) -> None:
        """Tell the slot process to stop this attempt with SIGTERM. See ``SlotCore.on_stop_acknowledged``."""

    def signal(self, attempt: AttemptState, signum: int) -> None:
        """Send a signal to a running attempt's program."""

    def stop_storing(self, attempt: AttemptState) -> None:
        """Tell the slot process to abandon this attempt's upload. Unlike ``stop``, this sends no signal."""

    def kill_program(self, attempt: AttemptState) -> None:
        """Tell the slot process to kill all processes of this attempt's program."""

    def kill(self, slot: int) -> None:
        """Kill the slot's process tree. The supervisor respawns the slot."""

    def set_slot_lease(self, slot: int, deadline_ms: int) -> None:
        """Let the slot process outlive the node lease until ``deadline_ms``; 0 revokes the extension."""

    def has_backlog(self) -> bool:
        """Return whether too many reports are waiting, or a message has yet to reach the supervisor's socket."""

    def continue_slot(self, slot: int) -> None:
        """Unblock a slot process that is waiting for permission to dequeue its next attempt."""

    def set_added(self, slot: int, enabled: bool) -> None:
        """Start or stop an added slot's process."""

    def capture_output(self, attempt: AttemptState) -> None:
        """Attribute the slot's subsequent output to this attempt. May be repeated if the attempt is resent."""

    def store_result(self, attempt: AttemptState, path: bytes) -> None:
        """Close the attempt's output and start uploading its result. Completion calls ``SlotCore.on_stored``."""

    def remove_result(self, path: bytes) -> None:
        """Delete an unneeded result file."""

    def finish_attempt(
        self, attempt: AttemptState, finished: AttemptFinished | None, can_defer: bool
    ) -> None:
        """Release a finished attempt's resources, cancel its result upload, and report it.

        Args:
            finished: the report for the leader; None if the attempt was discarded.
            can_defer: whether the slot has enough queued work to delay the report briefly.
        """

    def report_waiting(self) -> None:
        """Tell the leader which attempts are waiting for other tasks."""


class SlotCore:
    """The state machine for all slots on a node.

    An attempt that waits for other tasks (``declare_waiting``) keeps its slot. To maintain the node's concurrency, the
    leader may then assign work to an *added slot*, whose process is spawned on demand and stopped when idle.

    Args:
        name: the node name.
        slot_count: the configured number of slots, excluding added slots.
        kinds: the supported task kinds.
        stop_grace_ms: the default grace period between SIGTERM and SIGKILL.
        shutdown_at_ms: when the worker reaches its time limit; 0 for never.

    Attributes:
        health_error: why the node is unhealthy; empty if it is healthy.
        restart_required: whether another version was installed over the node, which therefore accepts no new tasks.
    """

    def __init__(
        self,
        port: SlotPort,
        name: str,
        slot_count: int,
        kinds: Collection[str],
        stop_grace_ms: int,
        shutdown_at_ms: int = 0,
    ) -> None:
        self._port = port
        self._name = name
        self._base_count = slot_count
        self._kinds = frozenset(kinds)
        self._grace_ms = stop_grace_ms
        self._shutdown_at_ms = shutdown_at_ms
        # Added slots are appended and never removed, so that they keep rejecting stale tokens after their process
        # exits.
        self._slots = [SlotState(index) for index in range(slot_count)]
        self._attempts: dict[FencingToken, AttemptState] = {}
        self._wait_counts: Counter[FencingToken] = Counter()  # active declare_waiting blocks per attempt
        self.deadline_ms = 0
        """When the node lease expires."""
        self.is_closed = False
        """Whether the node is shutting down."""
        self.health_error = ""
        self.restart_required = False

    # --- queries ----------------------------------------------------------------------------------------------------

    @property
    def slots_ready(self) -> int:
        """The number of slots with a ready process, excluding added slots."""
        return sum(slot.is_up for slot in self._slots[: self._base_count])

    @property
    def is_empty(self) -> bool:
        """Whether all attempts, including discarded ones, have finished."""
        return not self._attempts

    @property
    def remaining_grace_ms(self) -> int:
        """The time until the last grace period expires."""
        return max([0, *(attempt.kill_at_ms - self._port.now_ms() for attempt in self._attempts.values())])

    @property
    def has_discarded(self) -> bool:
        """Whether a discarded attempt may still be running."""
        return any(attempt.discarded for attempt in self._attempts.values())

    @property
    def is_stuck(self) -> bool:
        """Whether a draining or unhealthy node has only unkillable attempts. Only lease expiry frees their tasks."""
        attempts, cutoff_ms = self._attempts.values(), self._port.now_ms() - KILL_TIMEOUT_MS
        return all(
            attempt.killed_after_grace and attempt.kill_at_ms < cutoff_ms for attempt in attempts
        ) and any(self.health_error or attempt.stopping is StopReason.DRAINED for attempt in attempts)

    def running(self) -> tuple[AttemptState, ...]:
        """Return the unfinished attempts in assignment order."""
        return tuple(attempt for attempt in self._attempts.values() if not attempt.discarded)

    def tokens(self) -> frozenset[FencingToken]:
        """Return the fencing tokens of the unfinished attempts."""
        return frozenset(token for token, attempt in self._attempts.items() if not attempt.discarded)

    def is_running(self, token: FencingToken) -> bool:
        """Return whether this attempt is unfinished and has not been discarded."""
        return token in self._attempts and not self._attempts[token].discarded

    def has_token(self, token: FencingToken, value: str) -> bool:
        """Return whether this attempt is unfinished and ``value`` matches its access token."""
        return self.is_running(token) and compare_digest(self._attempts[token].assignment.access_token, value)

    def waiting(self) -> tuple[FencingToken, ...]:
        """Return the sorted tokens of the attempts that are waiting for other tasks."""
        return tuple(sorted(token for token in self._wait_counts if token in self._attempts))

    def current(self, index: int) -> AttemptState | None:
        """See ``SlotState.current``."""
        return self._slots[index].current

    def sent_count(self, index: int) -> int:
        """Return the number of attempts sent to a slot and not yet reported."""
        return len(self._slots[index].sent)

    def is_stale(self, assignment: Assignment) -> bool:
        """Return whether the slot has already accepted this fencing token or a higher one."""
        if not 0 <= assignment.slot < len(self._slots):
            return False
        max_token = self._slots[assignment.slot].max_token
        return max_token is not None and assignment.token <= max_token

    # --- events from the leader -------------------------------------------------------------------------------------

    def set_deadline(self, deadline_ms: int, attempts: Mapping[FencingToken, int]) -> None:
        """Update the lease deadline, and send unsent attempts if the lease is valid.

        Args:
            attempts: the deadlines of attempts that have their own, longer lease.
        """
        self.deadline_ms = deadline_ms
        for slot in self._slots:
            if len(slot.sent) > 1:
                # Queued requests carry the old deadline. They are resent when the current attempt finishes.
                self._drain_queue(slot)
            elif slot.sent and slot.sent[0].assignment.token in attempts:
                # The supervisor tracks processes, not attempts, so a process can inherit an attempt's lease only if it
                # has no other attempt. This is harmless if the attempt has just finished.
                slot.has_lease = True
                self._port.set_slot_lease(slot.index, attempts[slot.sent[0].assignment.token])
            if not slot.sent:
                self._send(slot)

    def assign(self, assignment: Assignment) -> None:
        """Queue an attempt, to start once its slot is free and the lease is valid.

        Stale and duplicate assignments are ignored. An attempt that this node cannot run is reported as
        ``not_started``.
        """
        if self.is_stale(assignment):
            return
        attempt = AttemptState(assignment, str(assignment.token))
        if rejection := self._validate_assignment(assignment):
            finished = attempt.end(AttemptOutcome.NOT_STARTED, rejection, None, self._port.now_ms())
            self._port.finish_attempt(attempt, finished, False)
            return
        slot = self._ensure_slot(assignment.slot)
        slot.max_token = assignment.token
        self._attempts[assignment.token] = attempt
        slot.unsent.append(attempt)
        slot.refill_threshold = slot.attempt_count // 2
        if assignment.early_stop_ms:
            self._start_timer(
                attempt, self._until_early_stop_ms(assignment), lambda: self._stop_early(attempt)
            )
        if assignment.stop is not None:
            self._stop(attempt, assignment.stop)
        elif not slot.sent:
            self._send(slot)
        elif slot.sent[-1].assignment.token in self._wait_counts:
            self._retract_after(slot.sent[-1])

    def stop(self, token: FencingToken, reason: StopReason) -> None:
        """Stop an attempt: SIGTERM, then SIGKILL after the grace period. Idempotent; unknown tokens are ignored.

        A retraction (``StopReason.RETRACTED``) has no effect on an attempt that has already started.
        """
        attempt = self._attempts.get(token)
        if attempt is not None:
            with self._drained_queues([attempt]):
                if reason in (StopReason.CANCELLED, StopReason.DRAINED):
                    self._stop_partial(attempt, "the attempt was stopped")
                self._stop(attempt, reason)

    def discard(self, tokens: Iterable[FencingToken]) -> None:
        """Kill attempts that the cluster has abandoned, immediately and without reporting them."""
        attempts = [self._attempts[token] for token in tokens if self.is_running(token)]
        with self._drained_queues(attempts):
            for attempt in attempts:
                attempt.discarded = True
                if attempt.phase is Phase.SENT:
                    self._kill(attempt)
                else:
                    self._finish(attempt, AttemptOutcome.LOST)

    def shut_down(self, limit_ms: int | None = None) -> None:
        """Stop all attempts and reject new ones.

        Args:
            limit_ms: the time until SIGKILL. It also caps grace periods that are already in progress. None gives each
                attempt its own grace period.
        """
        self.is_closed = True
        reason = Reason.of(ReasonCode.NODE_SHUTTING_DOWN, node=self._name)
        attempts = list(self._attempts.values())
        with self._drained_queues(attempts):
            for attempt in attempts:
                grace_ms = self._grace_period_ms(attempt) if limit_ms is None else limit_ms
                self._stop_partial(attempt, "its node shut down", min(grace_ms, PARTIAL_STOP_GRACE_MS))
                # Unless a user cancelled the task, the scheduler requeues it on this outcome without consuming a retry.
                self._begin_stop(attempt, AttemptOutcome.CANCELLED, reason, grace_ms)
                if attempt.phase is Phase.SENT and attempt.kill_at_ms > self._port.now_ms() + grace_ms:
                    self._start_grace(attempt, grace_ms, "when its node shut down")

    # --- events from the slots --------------------------------------------------------------------------------------

    def on_slot_ready(self, index: int) -> None:
        """Start sending attempts to a slot process that has become ready."""
        slot = self._slots[index]
        if slot.process is SlotProcessState.ABSENT:
            slot.process = SlotProcessState.READY
            self._send(slot)

    def on_stop_acknowledged(self, index: int) -> None:
        """Resume sending attempts to a slot in which no process can still receive the stop signal."""
        slot = self._slots[index]
        if slot.process is SlotProcessState.SIGNALLED:
            slot.process = SlotProcessState.READY
            self._send(slot)

    def on_progress(self, index: int, token_str: str, fraction: float, message: str) -> None:
        """Record a progress update from a slot's current attempt."""
        attempt = self._slots[index].current
        if attempt is not None and attempt.token_str == token_str:
            attempt.fraction, attempt.message = fraction, message

    def on_storing(self, index: int) -> None:
        """Cancel the run timeout or early stop of a slot's current attempt, which is about to store its outputs."""
        attempt = self._slots[index].current
        if attempt is not None and not attempt.kill_at_ms:  # otherwise, the timer kills it then
            self._stop_timer(attempt)

    def on_storing_partial(self, index: int, report: Report) -> None:
        """Record the failure of a slot's current attempt, and bound the upload of its partial files."""
        attempt = self._slots[index].current
        if attempt is None or attempt.token_str != report.token or attempt.is_storing_partial:
            return
        attempt.report, attempt.is_storing_partial = report, True
        attempt.kill_at_ms = self._port.now_ms() + PARTIAL_UPLOAD_TIMEOUT_MS
        cause = f"storing them took over {PARTIAL_UPLOAD_TIMEOUT_MS // 60_000} minutes"
        self._start_timer(attempt, PARTIAL_UPLOAD_TIMEOUT_MS, lambda: self._stop_partial(attempt, cause))
        if attempt.partial_stop:
            self._stop_partial(attempt, attempt.partial_stop)

    def on_report(self, index: int, report: Report) -> bool:
        """Handle an attempt's final report. The attempt must have stopped running and its output must be drained.

        Returns:
            False if the report was ignored because it is not for the slot's current attempt.
        """
        slot = self._slots[index]
        attempt = slot.current
        if attempt is None or attempt.token_str != report.token:
            return False
        if report.has_output:
            self._port.continue_slot(index)
        if (failure := attempt.report) is not None:  # see `on_storing_partial`
            failure.finished_at_ms, failure.stats = report.finished_at_ms, report.stats
            failure.interpreter = report.interpreter
            report = failure
        attempt.report = report
        if report.sigterm and attempt.stop_outcome is None:
            self._defer_report(attempt, report)
        else:
            self._apply_report(attempt, report)
        if slot.unsent and len(slot.sent) <= slot.send_threshold:
            self._send(slot)
        return True

    def on_crash(self, index: int, outcome: AttemptOutcome, reason: Reason) -> None:
        """Handle the death of the child process that was consuming a slot's queue. The slot process itself survives.

        The running attempt, if any, finishes with ``outcome``. Its output must already be drained.
        """
        self._handle_crash(self._slots[index], outcome, reason)
        self._port.continue_slot(index)

    def on_slot_exited(self, index: int, outcome: AttemptOutcome, reason: Reason) -> None:
        """Handle the exit of a slot's whole process tree. The supervisor will respawn the slot.

        The running attempt, if any, finishes with ``outcome``. All reports and output must already be drained.
        """
        slot = self._slots[index]
        slot.process, slot.has_lease = SlotProcessState.ABSENT, False
        self._handle_crash(slot, outcome, reason)

    # --- events in the node -----------------------------------------------------------------------------------------

    def set_health_error(self, health_error: str) -> None:
        """Set ``health_error``. An unhealthy node returns queued and new attempts as not started.

        Running attempts continue.
        """
        self.health_error = health_error
        if health_error:
            self._return_unstarted()

    def set_restart_required(self, is_required: bool) -> None:
        """Set ``restart_required``, which affects attempts like ``set_health_error``."""
        self.restart_required = is_required
        if is_required:
            self._return_unstarted()

    def _return_unstarted(self) -> None:
        attempts = list(self._attempts.values())
        with self._drained_queues(attempts):
            for attempt in attempts:
                if attempt.phase is Phase.UNSENT:
                    self._finish(
                        attempt, AttemptOutcome.NOT_STARTED, self._validate_assignment(attempt.assignment)
                    )

    def on_backlog_cleared(self) -> None:
        """Resume sending attempts to idle slots, once ``SlotPort.has_backlog`` may have become false."""
        for slot in self._slots:
            if not slot.sent:
                self._send(slot)

    def replace_if_idle(self, index: int) -> None:
        """Replace a slot's process unless it has attempts, including those whose result files are still needed."""
        slot = self._slots[index]
        if slot.process is not SlotProcessState.READY or slot.attempt_count:
            return
        if all(attempt.assignment.slot != index for attempt in self._attempts.values()):
            slot.process = SlotProcessState.DYING
            self._port.kill(index)

    def on_stored(self, attempt: AttemptState, result: bytes | BlobRef | str) -> None:
        """Complete ``SlotPort.store_result`` with the result to record, or with the message of a permanent error."""
        report = attempt.report
        assert report is not None
        if isinstance(result, str):
            self._finish(
                attempt,
                AttemptOutcome.FAILED,
                report.reason or Reason.of(ReasonCode.RESULT_NOT_STORED, result),
            )
        else:
            self._finish(attempt, REPORT_OUTCOMES[report.outcome], report.reason, result)

    def fail(self, attempt: AttemptState, reason: Reason) -> None:
        """Stop a started attempt, or end its upload, and report it as failed. No-op if it is stopping or finished."""
        if attempt.phase is not Phase.FINISHED:
            with self._drained_queues([attempt]):
                self._begin_stop(attempt, AttemptOutcome.FAILED, reason, self._grace_period_ms(attempt))

    def signal(self, token: FencingToken, signum: int) -> bool:
        """Send a signal to an attempt's program. Return False if it is not running."""
        attempt = self._attempts.get(token)
        if attempt is None:
            return False
        with self._drained_queues([attempt]):
            is_running = self._is_latest(attempt)
            if is_running:
                self._port.signal(attempt, signum)
        return is_running

    @contextmanager
    def declare_waiting(self, token: FencingToken) -> Iterator[None]:
        """Mark an attempt as waiting for other tasks during the ``with`` block, so that others can run meanwhile.

        Raises:
            StaleToken: the attempt is not running on this node.
            TooManyWaiting: waiting attempts would occupy more than ``MAX_WAITING`` slots.
        """
        attempt = self._attempts.get(token)
        if attempt is None:
            raise StaleToken(f"attempt {token} is not running on this node")
        if token not in self._wait_counts:
            occupied = sum(self._attempts[waiting].slot_count for waiting in self.waiting())
            if occupied + attempt.slot_count > MAX_WAITING:
                raise TooManyWaiting(
                    f"t{attempt.assignment.task_id} cannot wait for other tasks: waiting tasks already "
                    f"occupy {occupied} slots on this node (limit: {MAX_WAITING})",
                    hint="avoid waiting inside this task, or reduce the nesting depth",
                )
            self._retract_after(attempt)
            self._port.report_waiting()
        self._wait_counts[token] += 1
        try:
            yield
        finally:
            self._wait_counts[token] -= 1
            if not self._wait_counts[token]:
                del self._wait_counts[token]
                self._port.call_later(RESUME_DEBOUNCE_MS, self._port.report_waiting)

    # --- sending and draining ---------------------------------------------------------------------------------------

    def _validate_assignment(self, assignment: Assignment) -> Reason | None:
        if self.is_closed:
            return Reason.of(ReasonCode.NODE_SHUTTING_DOWN, node=self._name)
        if self.health_error:
            return Reason.of(ReasonCode.NODE_UNHEALTHY, node=self._name, health_error=self.health_error)
        if self.restart_required:
            return Reason.of(ReasonCode.RESTART_REQUIRED, node=self._name)
        if assignment.early_stop_ms and self._until_early_stop_ms(assignment) <= 0:
            return Reason.of(ReasonCode.WORKER_TIME_LIMIT, node=self._name)
        if not 0 <= assignment.slot < self._base_count + MAX_WAITING:
            return Reason.of(ReasonCode.NOT_STARTED, f"node {self._name} has no slot {assignment.slot}")
        if assignment.kind not in self._kinds:
            return Reason.of(
                ReasonCode.NOT_STARTED, f"node {self._name} does not offer tasks of kind {assignment.kind!r}"
            )
        return None

    def _ensure_slot(self, index: int) -> SlotState:
        """Return the slot at ``index``, creating an added slot and starting its process if necessary."""
        while len(self._slots) <= index:
            self._slots.append(SlotState(len(self._slots)))
        if index >= self._base_count:
            self._stop_timer(self._slots[index])
            self._port.set_added(index, True)
        return self._slots[index]

    def _remove_idle(self, slot: SlotState) -> None:
        if slot.is_up:
            slot.process = SlotProcessState.DYING
        self._port.set_added(slot.index, False)

    def _send(self, slot: SlotState) -> None:
        """Send a slot's unsent attempts if its process is ready and the lease is valid.

        Call only when the process is idle or has just finished an attempt. Otherwise the attempts queued behind a long
        one would be resent on every lease renewal.
        """
        if not slot.unsent or slot.process is not SlotProcessState.READY or self.is_closed:
            return
        if self._port.now_ms() >= self.deadline_ms:
            return
        if slot.has_lease:
            slot.has_lease = False
            self._port.set_slot_lease(slot.index, 0)
        if self._port.has_backlog():
            return
        is_idle = not slot.sent
        while slot.unsent and self._port.send(slot.unsent[0], self.deadline_ms):
            slot.unsent[0].phase = Phase.SENT
            slot.sent.append(slot.unsent.popleft())
        slot.send_threshold = len(slot.sent) // 2 if slot.unsent else len(slot.sent)
        if is_idle:
            self._mark_next_started(slot)

    def _drain_queue(self, slot: SlotState) -> None:
        """Move queued attempts back to ``slot.unsent``. Afterwards, everything in ``slot.sent`` has started."""
        drained_tokens = self._port.drain_queue(slot.index)
        previous = slot.current
        unstarted = [attempt for attempt in slot.sent if attempt.token_str in drained_tokens]
        slot.sent = deque(attempt for attempt in slot.sent if attempt.token_str not in drained_tokens)
        for attempt in unstarted:
            attempt.phase = Phase.UNSENT
            attempt.started_at_ms = 0
            if attempt.assignment.run_timeout_ms:  # an early stop stays due
                self._stop_timer(attempt)
        slot.unsent.extendleft(reversed(unstarted))
        if slot.current is not previous:
            self._mark_next_started(slot)  # the process has already dequeued it

    @contextmanager
    def _drained_queues(self, attempts: Iterable[AttemptState]) -> Iterator[None]:
        """Guarantee that, within the block, any of these attempts that is still ``SENT`` has started.

        On exit, idle slots are refilled.
        """
        indexes = {attempt.assignment.slot for attempt in attempts if attempt.phase is Phase.SENT}
        slots = [self._slots[index] for index in sorted(indexes)]
        for slot in slots:
            self._drain_queue(slot)
        yield
        for slot in slots:
            if not slot.sent:
                self._send(slot)

    def _retract_after(self, attempt: AttemptState) -> None:
        """Retract the attempts queued behind a waiting attempt, which could otherwise deadlock on them."""
        with self._drained_queues([attempt]):
            if self._is_latest(attempt):
                for unsent in list(self._slots[attempt.assignment.slot].unsent):
                    self._finish(unsent, AttemptOutcome.RETRACTED)

    def _mark_next_started(self, slot: SlotState) -> None:
        """Mark the slot's first sent attempt as started. The process may actually start it slightly later."""
        if slot.sent:
            attempt = slot.sent[0]
            attempt.started_at_ms = self._port.now_ms()
            self._port.capture_output(attempt)
            # A stop can arrive before the previous attempt's report is read. Do not replace its grace timer.
            if attempt.assignment.run_timeout_ms and attempt.stop_outcome is None:
                self._start_timer(attempt, attempt.assignment.run_timeout_ms, lambda: self._time_out(attempt))

    # --- stopping ---------------------------------------------------------------------------------------------------

    def _stop(self, attempt: AttemptState, reason: StopReason) -> None:
        if attempt.stop_outcome is not None:
            return
        if reason is StopReason.RETRACTED and attempt.phase is not Phase.UNSENT:
            return
        attempt.stopping = reason
        timeout = None
        if reason is StopReason.TIMED_OUT:
            timeout = Reason.of(ReasonCode.RUN_TIMEOUT, timeout_ms=attempt.assignment.run_timeout_ms)
        self._begin_stop(attempt, STOP_OUTCOMES[reason], timeout, self._grace_period_ms(attempt))

    def _grace_period_ms(self, attempt: AttemptState) -> int:
        return attempt.assignment.grace_ms or self._grace_ms

    def _until_early_stop_ms(self, assignment: Assignment) -> int:
        return self._shutdown_at_ms - assignment.early_stop_ms - self._port.now_ms()

    def _stop_early(self, attempt: AttemptState) -> None:
        """Stop an attempt ahead of the worker's time limit. As in ``shut_down``, this consumes no retry."""
        reason = Reason.of(ReasonCode.WORKER_TIME_LIMIT, node=self._name)
        with self._drained_queues([attempt]):
            self._begin_stop(attempt, AttemptOutcome.CANCELLED, reason, self._grace_period_ms(attempt))

    def _time_out(self, attempt: AttemptState) -> None:
        attempt.overdue_at_ms = attempt.overdue_at_ms or self._port.now_ms()
        is_stuck = self._port.now_ms() >= attempt.overdue_at_ms + DEQUEUE_TIMEOUT_MS
        with self._drained_queues([attempt]):
            # If it was still queued, the process was busy throughout and never started it. Its timeout starts over.
            if attempt.phase is Phase.SENT or is_stuck:
                self._stop(attempt, StopReason.TIMED_OUT)

    def _begin_stop(
        self, attempt: AttemptState, outcome: AttemptOutcome, reason: Reason | None, grace_ms: int
    ) -> None:
        """Signal a running attempt, or finish any other immediately. No-op if it is already stopping."""
        if attempt.stop_outcome is not None:
            return
        attempt.stop_outcome, attempt.stop_reason = outcome, reason
        if attempt.phase is Phase.SENT:
            if attempt.is_storing_partial:
                return  # its code has ended, and `_stop_partial` ends the upload
            slot = self._slots[attempt.assignment.slot]
            self._start_grace(attempt, grace_ms, f"within the grace period of {grace_ms / 1000:g} s")
            # Do not send SIGTERM to a successor that has started.
            if slot.process is SlotProcessState.READY and self._is_latest(attempt):
                slot.process = SlotProcessState.SIGNALLED
                slot.signal_count += 1
                self._port.stop(attempt)
        else:
            self._finish(attempt, outcome, reason)

    def _start_grace(self, attempt: AttemptState, grace_ms: int, detail: str) -> None:
        attempt.kill_at_ms = self._port.now_ms() + grace_ms
        self._start_timer(attempt, grace_ms + TERM_MARGIN_MS, lambda: self._on_grace_expired(attempt, detail))

    def _on_grace_expired(self, attempt: AttemptState, detail: str) -> None:
        with self._drained_queues([attempt]):
            if self._is_latest(attempt):
                # Set the reason first: the slot may report its program's death before it is killed itself.
                reason = attempt.stop_reason or Reason.of(ReasonCode.STOPPED)
                attempt.killed_after_grace = True
                attempt.stop_reason = reason.with_note(f"killed because it had not exited {detail}")
                if (
                    attempt.assignment.keeps_partial_files
                    and attempt.assignment.kind == "shell"
                    and not attempt.partial_stop
                ):
                    # Spare the slot, which stores the program's files if it has timed out.
                    self._port.kill_program(attempt)
                    self._kill_later(attempt, KILL_TIMEOUT_MS // 2)
                    return
            self._kill(attempt)

    def _stop_partial(self, attempt: AttemptState, cause: str, grace_ms: int = PARTIAL_STOP_GRACE_MS) -> None:
        """End the upload of an attempt's partial files, or do so as soon as it begins."""
        attempt.partial_stop = attempt.partial_stop or cause
        if attempt.is_storing_partial and attempt.phase is Phase.SENT:
            self._port.stop_storing(attempt)
            attempt.kill_at_ms = self._port.now_ms() + grace_ms
            self._kill_later(attempt, grace_ms)

    def _kill_later(self, attempt: AttemptState, delay_ms: int) -> None:
        def expire() -> None:
            with self._drained_queues([attempt]):
                self._kill(attempt)

        self._start_timer(attempt, delay_ms, expire)

    def _expect_acknowledgement(self, slot: SlotState) -> None:
        """Kill a signalled, idle slot unless it acknowledges in time. Its interpreter may never release the queue."""
        signal_count = slot.signal_count

        def expire() -> None:
            if slot.process is SlotProcessState.SIGNALLED and slot.signal_count == signal_count:
                slot.process = SlotProcessState.DYING
                self._port.kill(slot.index)

        self._port.call_later(self._grace_ms + ACKNOWLEDGE_MARGIN_MS, expire)

    def _is_latest(self, attempt: AttemptState) -> bool:
        """Return whether this is the slot's last started attempt. Exact only after the queue was drained."""
        sent = self._slots[attempt.assignment.slot].sent
        return bool(sent) and sent[-1] is attempt

    def _kill(self, attempt: AttemptState) -> None:
        """Kill the slot process if it is running this attempt."""
        slot = self._slots[attempt.assignment.slot]
        if self._is_latest(attempt):
            slot.process = SlotProcessState.DYING
            self._port.kill(slot.index)

    def _handle_crash(self, slot: SlotState, outcome: AttemptOutcome, reason: Reason) -> None:
        """Finish the attempts that a dead process had started. Queued attempts are unaffected."""
        with self._drained_queues(slot.sent):
            for attempt in list(slot.sent):
                if (failure := attempt.report) is not None:  # see `on_storing_partial`
                    attempt.partial_stop = attempt.partial_stop or "the slot died while storing them"
                    if failure.sigterm and attempt.stop_outcome is None:
                        self._defer_report(attempt, failure)
                    else:
                        self._apply_report(attempt, failure)
                elif attempt.stop_outcome is None or outcome is AttemptOutcome.LOST:
                    self._finish(attempt, outcome, reason)
                else:
                    self._finish(attempt, attempt.stop_outcome, attempt.stop_reason or reason)

    # --- completion -------------------------------------------------------------------------------------------------

    def _defer_report(self, attempt: AttemptState, report: Report) -> None:
        """Apply the report of an attempt that an external SIGTERM ended, unless the node shuts down first.

        systemd, for example, sends SIGTERM to all of a node's processes, so the program can exit before raftd notices
        the shutdown. That must not count as a failure.
        """
        self._detach(attempt, Phase.INTERRUPTED)
        self._start_timer(attempt, SIGTERM_WAIT_MS, lambda: self._apply_report(attempt, report))

    def _apply_report(self, attempt: AttemptState, report: Report) -> None:
        """Finish an attempt according to its report, first uploading the result if it is large."""
        stop = attempt.stop_outcome
        is_stopped = stop is not None and (report.outcome == "stopped" or report.sigterm)
        needs_upload = report.result in ("file", "stdout")
        if needs_upload and (is_stopped or attempt.discarded):
            self._port.remove_result(report.path)
        if stop is not None and is_stopped:
            self._finish(attempt, stop, attempt.stop_reason or report.reason)
        elif needs_upload and not attempt.discarded:
            self._detach(attempt, Phase.STORING)
            self._port.store_result(attempt, report.path)
            if stop is not None:
                # The attempt completed despite a stop request. The grace period still bounds the upload.
                self._start_timer(
                    attempt, self._grace_ms, lambda: self._finish(attempt, stop, attempt.stop_reason)
                )
        else:
            result = report.data if report.result == "inline" else None
            self._finish(attempt, REPORT_OUTCOMES[report.outcome], report.reason, result)

    def _finish(
        self,
        attempt: AttemptState,
        outcome: AttemptOutcome,
        reason: Reason | None = None,
        result: bytes | BlobRef | None = None,
    ) -> None:
        """Remove an attempt and report it unless it was discarded. It must no longer be running."""
        del self._attempts[attempt.assignment.token]
        self._detach(attempt, Phase.FINISHED)
        finished = None if attempt.discarded else attempt.end(outcome, reason, result, self._port.now_ms())
        slot = self._slots[attempt.assignment.slot]
        self._port.finish_attempt(attempt, finished, slot.attempt_count > slot.refill_threshold)

    def _detach(self, attempt: AttemptState, phase: Phase) -> None:
        """Detach an attempt that is not running from its slot, so that the next one can start."""
        self._stop_timer(attempt)
        previous, attempt.phase = attempt.phase, phase
        slot = self._slots[attempt.assignment.slot]
        if previous is Phase.SENT:
            slot.sent.remove(attempt)
            self._mark_next_started(slot)
            if slot.process is SlotProcessState.SIGNALLED and not slot.sent:
                self._expect_acknowledgement(slot)
        elif previous is Phase.UNSENT:
            slot.unsent.remove(attempt)
        else:
            return
        if slot.index >= self._base_count and not slot.attempt_count:
            self._start_timer(slot, IDLE_TIMEOUT_MS, lambda: self._remove_idle(slot))

    def _start_timer(
        self, owner: AttemptState | SlotState, delay_ms: int, callback: Callable[[], None]
    ) -> None:
        """Start or replace the owner's single timer."""

        def fire() -> None:
            owner.cancel_timer = None
            callback()

        self._stop_timer(owner)
        owner.cancel_timer = self._port.call_later(delay_ms, fire)

    def _stop_timer(self, owner: AttemptState | SlotState) -> None:
        if owner.cancel_timer is not None:
            owner.cancel_timer()
            owner.cancel_timer = None
