"""An in-memory model of a node's slots: a real ``SlotCore`` with scripted slot processes.

Tests of the core use ``SlotWorld``. The simulator (``tests.verification.sim``) uses ``FakeProcess`` and
``check_agreement`` with the real pool.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

from raftd.executor.slot_core import SlotCore, SlotPort
from raftd.executor.slot_states import AttemptState, Phase, SlotProcessState
from raftd.scheduler.attach.messages import Assignment, AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.slot.protocol.frames import AttemptReport, Frame, ProcessExited, RunRequest, StopAcknowledged
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.records import BlobRef
from tests.raftd.executor.fakes import make_assignment, token
from tests.support.reasons import task_error

GRACE_MS = 1_000
LEASE_MS = 6_000
START_MS = 1_000_000


class FakeProcess:
    """A slot process and its descendants.

    Attributes:
        queue: requests not yet dequeued, which raftd can still retract.
        running: the request in progress.
        is_dead: whether all processes have exited. raftd can still read the frames and drain the queue.
        is_blocked: whether it awaits ``Continue`` before dequeuing the next request.
        signalled_for: the token of the attempt whose stop signal is unacknowledged, if any.
        frames: sent frames that raftd has not handled yet.
    """

    def __init__(self) -> None:
        self.queue: deque[RunRequest] = deque()
        self.running: RunRequest | None = None
        self.is_dead = False
        self.is_blocked = False
        self.signalled_for = ""
        self.frames: list[Frame] = []
        self._crashed: RunRequest | None = None  # a crashed attempt that raftd has not handled yet

    def take(self, now_ms: int) -> RunRequest | None:
        """Start the next queued attempt if the process is idle, and return its request."""
        while self.queue and self.running is None and not self.is_blocked and not self.is_dead:
            request = self.queue.popleft()
            if now_ms < request.deadline_ms:
                self.running = request
                return request
            self.frames.append(
                AttemptReport(request.token, "not_started", reason=task_error("the lease has expired"))
            )
        return None

    def end(self, report: AttemptReport) -> None:
        """Finish the running attempt with this report."""
        self.running = None
        self.is_blocked = report.has_output
        self.frames.append(report)

    def acknowledge_stop(self) -> bool:
        """Acknowledge a stop signal if there is one and the process is idle. Return whether it did."""
        if not self.signalled_for or self.running is not None or self.is_blocked or self.is_dead:
            return False
        self.signalled_for = ""
        self.frames.append(StopAcknowledged())
        return True

    def crash(self, status: int | None = 9) -> None:
        """Crash the process that runs attempts, along with its current attempt. The slot process survives."""
        self._crashed, self.running = self.running, None
        self.is_blocked = True
        self.frames.append(ProcessExited(status))

    def die(self) -> None:
        """Kill the slot process and its descendants."""
        self._crashed, self.running = self._crashed or self.running, None
        self.is_dead = True

    def drain_queue(self, on_retract: Callable[[], object]) -> frozenset[str]:
        """Drain the queue and return its tokens, calling ``on_retract`` after each request.

        The callback models the process dequeuing a request while raftd retracts the others.
        """
        tokens = set()
        while self.queue:
            tokens.add(self.queue.popleft().token)
            on_retract()
        return frozenset(tokens)

    def proceed(self) -> None:
        """Handle a ``Continue``."""
        self._crashed = None
        self.is_blocked = False

    def tokens(self) -> list[str]:
        """Return the attempts whose completion raftd has not handled yet, in start order."""
        finished = [frame.token for frame in self.frames if isinstance(frame, AttemptReport)]
        current = self._crashed or self.running
        started = [] if current is None else [current.token]
        return finished + started + [request.token for request in self.queue]


def check_agreement(core: SlotCore, processes: Mapping[int, FakeProcess], now_ms: int) -> None:
    """Assert that raftd and the slots agree on where each attempt is, and that none can get another's stop signal.

    Only valid between events.
    """
    placed: list[AttemptState] = []
    for slot in core._slots:
        process = processes.get(slot.index)
        sent = [attempt.token_str for attempt in slot.sent]
        assert sent == ([] if process is None else process.tokens()), (
            f"slot {slot.index}: raftd has sent {sent}"
        )
        assert all(attempt.phase is Phase.SENT for attempt in slot.sent)
        assert all(attempt.phase is Phase.UNSENT for attempt in slot.unsent)
        assert not slot.has_lease or len(sent) <= 1, f"slot {slot.index} has the lease of one of {sent}"
        if process is not None and process.signalled_for:
            assert sent[-1:] in ([], [process.signalled_for]), f"a stale stop signal can reach {sent[-1]}"
        placed += [*slot.sent, *slot.unsent]
        if (
            slot.process is SlotProcessState.READY
            and slot.unsent
            and now_ms < core.deadline_ms
            and not core.is_closed
            and not core._port.has_backlog()
        ):
            assert slot.sent, f"slot {slot.index} is idle, but raftd sends nothing"

    off_slot = [
        attempt for attempt in core._attempts.values() if attempt.phase in (Phase.INTERRUPTED, Phase.STORING)
    ]
    assert {*placed, *off_slot} == set(core._attempts.values())
    for attempt in core._attempts.values():
        if attempt.stop_outcome is not None or attempt.phase is Phase.INTERRUPTED:
            slot = core._slots[attempt.assignment.slot]
            will_finish = (
                attempt.cancel_timer or slot.process is SlotProcessState.DYING or attempt is not slot.sent[-1]
            )
            assert will_finish, f"stopping attempt {attempt.token_str} would never finish"


class SlotWorld:
    """A node's slots. Attempts are identified by task id, which equals their fencing token's counter.

    Args:
        slots: the number of slots.
        queue_size: the capacity of each slot's request queue.
        time_limit_ms: the worker's time limit, from now.
        kinds: the supported task kinds.

    Attributes:
        processes: the slot processes by index.
        finished: the reports of finished attempts.
        deferrable: attempts whose report may be delayed briefly.
        storing: attempts whose result is being stored.
        calls: raftd's requests to the supervisor and the slots, in order.
        on_retract: called with the slot index after each request that raftd retracts.
        is_socket_full: whether further messages to the supervisor are buffered, until ``clear_backlog``.
        has_backlog: whether any are.
    """

    def __init__(
        self,
        slots: int = 1,
        queue_size: int = 1_000,
        time_limit_ms: int = 0,
        kinds: Collection[str] = ("noop",),
    ) -> None:
        self.now_ms = START_MS
        self._port = RecordingPort(self, queue_size)
        self.core = SlotCore(
            self._port, "n1", slots, kinds, GRACE_MS, time_limit_ms and START_MS + time_limit_ms
        )
        self.processes: dict[int, FakeProcess] = {}
        self.finished: dict[int, AttemptFinished] = {}
        self.deferrable: list[int] = []
        self.storing: list[int] = []
        self.calls: list[str] = []
        self.on_retract: Callable[[int], object] = lambda slot: None
        self.is_socket_full = self.has_backlog = False
        self._open_waits: defaultdict[int, list[ExitStack]] = defaultdict(list)
        for slot in range(slots):
            self.start_process(slot)
        self.renew()

    def outcomes(self) -> dict[int, AttemptOutcome]:
        """Return each finished attempt's outcome, in report order."""
        return {task_id: report.outcome for task_id, report in self.finished.items()}

    # --- the leader -------------------------------------------------------------------------------------------------

    def renew(self, lease_ms: int = LEASE_MS, **attempts_ms: int) -> None:
        """Renew the node's lease, and grant per-attempt leases such as ``t3=20_000``."""
        leases = {
            token(int(name[1:])): self.now_ms + duration_ms for name, duration_ms in attempts_ms.items()
        }
        self.has_backlog |= self.is_socket_full
        self.core.set_deadline(self.now_ms + lease_ms, leases)
        self.check()

    def assign(self, *task_ids: int, slot: int = 0, run_timeout_ms: int = 0) -> None:
        """Assign attempts to a slot."""
        for task_id in task_ids:
            self.assign_attempt(make_assignment(task_id, slot=slot, run_timeout_ms=run_timeout_ms))

    def assign_attempt(self, attempt: Assignment) -> None:
        """Assign an attempt."""
        self.core.assign(attempt)
        self.check()

    def stop(self, task_id: int, reason: StopReason = StopReason.CANCELLED) -> None:
        """Stop an attempt."""
        self.core.stop(token(task_id), reason)
        self.check()

    def discard(self, *task_ids: int) -> None:
        """Discard attempts."""
        self.core.discard([token(task_id) for task_id in task_ids])
        self.check()

    # --- the slots --------------------------------------------------------------------------------------------------

    def start_next(self, slot: int = 0) -> int:
        """Start a slot's next attempt and return its task id, or 0 if there is none."""
        request = self.processes[slot].take(self.now_ms)
        return 0 if request is None else request.task_id

    def finish(self, slot: int = 0, **report: object) -> None:
        """Finish a slot's running attempt. raftd does not read the report yet."""
        running = self.processes[slot].running
        assert running is not None
        values: dict[str, object] = {
            "outcome": "succeeded",
            "started_at_ms": self.now_ms,
            "finished_at_ms": self.now_ms,
        }
        self.processes[slot].end(AttemptReport(running.token, **(values | report)))  # type: ignore[arg-type]  # arbitrary fields

    def store_partial(self, slot: int = 0, **report: Any) -> None:
        """Announce that a slot's running attempt has ended as reported, and that it is storing partial files."""
        running = self.processes[slot].running
        assert running is not None
        self.core.on_storing_partial(slot, AttemptReport(running.token, **report))
        self.core.on_storing(slot)
        self.check()

    def deliver(self, slot: int = 0) -> None:
        """Deliver a slot's pending frames to raftd."""
        process = self.processes[slot]
        while process.frames:
            frame = process.frames.pop(0)
            if isinstance(frame, AttemptReport):
                assert self.core.on_report(slot, frame)
            elif isinstance(frame, StopAcknowledged):
                self.core.on_stop_acknowledged(slot)
            else:
                self.core.on_crash(slot, AttemptOutcome.CRASHED, Reason.of(ReasonCode.PROCESS_DIED))
            self.check()

    def acknowledge_stop(self, slot: int = 0) -> None:
        """Acknowledge an idle slot's stop signal, and deliver its frames."""
        assert self.processes[slot].acknowledge_stop()
        self.deliver(slot)

    def run_one(self, slot: int = 0) -> bool:
        """Run one attempt to completion and deliver its report. Return False if there was none."""
        self.start_next(slot)
        is_running = self.processes[slot].running is not None
        if is_running:
            self.finish(slot)
        self.deliver(slot)
        return is_running

    def run(self, slot: int = 0) -> None:
        """Run all of a slot's attempts."""
        while self.run_one(slot):
            continue

    def run_ahead(self, slot: int = 0) -> None:
        """Finish a slot's running attempt and start the next, without raftd noticing yet."""
        if self.processes[slot].running is not None:
            self.finish(slot)
        self.start_next(slot)

    def crash(self, slot: int = 0) -> None:
        """Crash a slot's interpreter and its running attempt."""
        self.processes[slot].crash()

    def queue(self, slot: int = 0) -> list[int]:
        """Return the attempts queued in a slot process."""
        return [request.task_id for request in self.processes[slot].queue]

    def start_process(self, slot: int = 0) -> None:
        """Start a process for a slot."""
        self.processes[slot] = FakeProcess()
        self.core.on_slot_ready(slot)
        self.check()

    def exit_process(self, slot: int = 0, outcome: AttemptOutcome = AttemptOutcome.CRASHED) -> None:
        """Terminate a slot process and notify raftd."""
        self.processes[slot].die()
        self.deliver(slot)
        self.core.on_slot_exited(slot, outcome, Reason.of(ReasonCode.PROCESS_DIED))
        del self.processes[slot]
        self.check()

    # --- raftd ------------------------------------------------------------------------------------------------------

    def shut_down(self, limit_ms: int | None = None) -> None:
        """Shut the node down."""
        self.core.shut_down(limit_ms)
        self.check()

    def clear_backlog(self) -> None:
        """Let the supervisor catch up."""
        had_backlog, self.is_socket_full, self.has_backlog = self.has_backlog, False, False
        if had_backlog:
            self.core.on_backlog_cleared()
        self.check()

    def signal(self, task_id: int, number: int) -> None:
        """Signal an attempt's program."""
        self.core.signal(token(task_id), number)
        self.check()

    def begin_waiting(self, task_id: int) -> None:
        """Declare that an attempt is waiting for other tasks."""
        wait = ExitStack()
        wait.enter_context(self.core.declare_waiting(token(task_id)))
        self._open_waits[task_id].append(wait)
        self.check()

    def end_waiting(self, task_id: int) -> None:
        """End an attempt's most recent wait."""
        self._open_waits[task_id].pop().close()

    def finish_storing(self, task_id: int, ref_or_error: BlobRef | str) -> None:
        """Finish storing an attempt's result."""
        self.storing.remove(task_id)
        self.core.on_stored(self.core._attempts[token(task_id)], ref_or_error)
        self.check()

    def advance_time(self, for_ms: int) -> None:
        """Advance the clock, firing timers as they come due."""
        until_ms = self.now_ms + for_ms
        timers = self._port.timers
        while timers and min(timers.values()) <= until_ms:
            timer = min(timers, key=lambda callback: timers[callback])
            self.now_ms = timers.pop(timer)
            timer()
            self.check()
        self.now_ms = until_ms

    def check(self) -> None:
        """Check that raftd and the slots agree."""
        check_agreement(self.core, self.processes, self.now_ms)

    def record_call(self, action: str, number: int) -> None:
        """Record a request from raftd to the supervisor or a slot."""
        self.calls.append(f"{action} {number}")


class RecordingPort(SlotPort):
    """A ``SlotPort`` that acts on a ``SlotWorld``'s processes and records the core's requests."""

    def __init__(self, world: SlotWorld, queue_size: int) -> None:
        self.timers: dict[Callable[[], None], int] = {}  # when each callback is due
        self._world = world
        self._queue_size = queue_size

    def now_ms(self) -> int:
        return self._world.now_ms

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Callable[[], None]:
        timer = partial(callback)  # a distinct key for each timer
        self.timers[timer] = self.now_ms() + delay_ms

        def cancel() -> None:
            del self.timers[timer]

        return cancel

    def send(self, attempt: AttemptState, deadline_ms: int) -> bool:
        assert self.now_ms() < deadline_ms, "an attempt was sent without a valid lease"
        assert not self._world.has_backlog, "an attempt overtook a message to the supervisor"
        task = attempt.assignment
        queue = self._world.processes[task.slot].queue
        if len(queue) == self._queue_size:
            return False
        queue.append(
            RunRequest(task.task_id, 1, attempt.token_str, task.kind, (), b"", {}, None, deadline_ms, 0, 0)
        )
        return True

    def drain_queue(self, slot: int) -> Collection[str]:
        return self._world.processes[slot].drain_queue(lambda: self._world.on_retract(slot))

    def stop(self, attempt: AttemptState) -> None:
        self._world.processes[attempt.assignment.slot].signalled_for = attempt.token_str
        self._world.record_call("stop", attempt.assignment.task_id)

    def signal(self, attempt: AttemptState, number: int) -> None:
        self._world.record_call(f"signal {number} for", attempt.assignment.task_id)

    def stop_storing(self, attempt: AttemptState) -> None:
        self._world.record_call("stop storing", attempt.assignment.task_id)

    def kill_program(self, attempt: AttemptState) -> None:
        self._world.record_call("kill program", attempt.assignment.task_id)

    def kill(self, slot: int) -> None:
        self._world.record_call("kill slot", slot)

    def set_slot_lease(self, slot: int, deadline_ms: int) -> None:
        self._world.has_backlog |= self._world.is_socket_full
        self._world.record_call(f"lease slot {slot} until", max(0, deadline_ms - START_MS))

    def has_backlog(self) -> bool:
        return self._world.has_backlog

    def continue_slot(self, slot: int) -> None:
        self._world.processes[slot].proceed()

    def set_added(self, slot: int, enabled: bool) -> None:
        self._world.record_call("add slot" if enabled else "remove slot", slot)

    def capture_output(self, attempt: AttemptState) -> None:
        """Do nothing: these attempts have no output."""

    def store_result(self, attempt: AttemptState, path: bytes) -> None:
        self._world.storing.append(attempt.assignment.task_id)

    def remove_result(self, path: bytes) -> None:
        self._world.calls.append(f"remove {path.decode()}")

    def finish_attempt(
        self, attempt: AttemptState, finished: AttemptFinished | None, can_defer: bool
    ) -> None:
        world = self._world
        task_id = attempt.assignment.task_id
        if task_id in world.storing:
            world.storing.remove(task_id)
        if finished is not None:
            assert task_id not in world.finished, "an attempt finished twice"
            world.finished[task_id] = finished
            if can_defer:
                world.deferrable.append(task_id)

    def report_waiting(self) -> None:
        self._world.calls.append("report waiting")
