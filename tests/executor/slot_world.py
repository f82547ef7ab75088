"""The slots of a node in memory: a ``SlotCore``, and slot processes that do only what a test tells them.

Tests of the core use ``SlotWorld``. The simulator (``tests.sim``) uses ``FakeProcess`` and ``check_agreement`` with the
real pool.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

from raftd.executor.attempts import Attempt, Phase, SlotProcess
from raftd.executor.frames import EndReport, Frame, ProcessEnded, RunRequest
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
from raftd.scheduler.attach import Assignment, AttemptEnded
from raftd.scheduler.model import AttemptOutcome, BlobRef, StopReason
from tests.executor.fakes import assignment, token

GRACE_MS = 1_000
LEASE_MS = 6_000
START_MS = 1_000_000


class FakeProcess:
    """The process of a slot, and everything that runs below it.

    Attributes:
        queue: the requests that it has not taken. raftd can take them back.
        running: the request that it has taken and whose attempt has not ended.
        is_dead: whether everything has ended. raftd can still read the frames, and take back the queue.
        is_blocked: whether it waits for ``Continue`` before it takes the next request.
        frames: what it has sent and raftd has not handled.
    """

    def __init__(self) -> None:
        self.queue: deque[RunRequest] = deque()
        self.running: RunRequest | None = None
        self.is_dead = False
        self.is_blocked = False
        self.frames: list[Frame] = []
        self._crashed: RunRequest | None = None  # its attempt has crashed, and raftd has not handled that

    def take(self, now_ms: int) -> RunRequest | None:
        """Begin the next attempt, if the process is free and there is one; return its request."""
        while self.queue and self.running is None and not self.is_blocked and not self.is_dead:
            request = self.queue.popleft()
            if now_ms < request.deadline_ms:
                self.running = request
                return request
            self.frames.append(EndReport(request.token, "not_started", reason="the lease has expired"))
        return None

    def end(self, report: EndReport) -> None:
        """End the running attempt with this report."""
        self.running = None
        self.is_blocked = report.has_output
        self.frames.append(report)

    def crash(self, status: int | None = 9) -> None:
        """End the process that takes the attempts, and the attempt that it runs. The slot's own process lives."""
        self._crashed, self.running = self.running, None
        self.is_blocked = True
        self.frames.append(ProcessEnded(status))

    def die(self) -> None:
        """End everything."""
        self._crashed, self.running = self._crashed or self.running, None
        self.is_dead = True

    def take_back(self, meanwhile: Callable[[], object]) -> frozenset[str]:
        """Remove all requests from the queue, and return their tokens. After each of them, call ``meanwhile``.

        The process can take a request while raftd takes back the others.
        """
        tokens = set()
        while self.queue:
            tokens.add(self.queue.popleft().token)
            meanwhile()
        return frozenset(tokens)

    def proceed(self) -> None:
        """Handle a ``Continue``."""
        self._crashed = None
        self.is_blocked = False

    def tokens(self) -> list[str]:
        """Return the attempts whose end raftd has not handled, in the order in which they begin."""
        ended = [frame.token for frame in self.frames if isinstance(frame, EndReport)]
        begun = self._crashed or self.running
        return [*ended, *([] if begun is None else [begun.token]), *(request.token for request in self.queue)]


def check_agreement(core: SlotCore, processes: Mapping[int, FakeProcess], now_ms: int) -> None:
    """Check that no attempt is forgotten, and that raftd and the slots agree on where each attempt is.

    Call this only when raftd has carried out all actions.
    """
    placed: list[Attempt] = []
    for slot in core._slots:
        process = processes.get(slot.index)
        sent = [attempt.token_text for attempt in slot.sent]
        assert sent == ([] if process is None else process.tokens()), (
            f"slot {slot.index}: raftd has sent {sent}"
        )
        assert all(attempt.phase is Phase.SENT for attempt in slot.sent)
        assert all(attempt.phase is Phase.UNSENT for attempt in slot.unsent)
        assert not slot.has_lease or len(sent) <= 1, f"slot {slot.index} has the lease of one of {sent}"
        placed += [*slot.sent, *slot.unsent]
        if (
            slot.process is SlotProcess.READY
            and slot.unsent
            and now_ms < core.deadline_ms
            and not core._closed
        ):
            assert slot.sent, f"slot {slot.index} is idle, but raftd sends nothing"
    off_slot = [one for one in core._attempts.values() if one.phase in (Phase.INTERRUPTED, Phase.STORING)]
    assert {*placed, *off_slot} == set(core._attempts.values())
    for attempt in core._attempts.values():
        if attempt.stop_outcome is not None or attempt.phase is Phase.INTERRUPTED:
            slot = core._slots[attempt.assignment.slot]
            will_end = attempt.has_timer or slot.process is SlotProcess.DYING or attempt is not slot.sent[-1]
            assert will_end, f"nothing ends the stop of {attempt.token_text}"


class SlotWorld:
    """The slots of a node. Attempts are named by the counters of their tokens.

    Args:
        slots: the number of slots.
        queue_size: how many requests fit into the queue of a slot.

    Attributes:
        processes: the process of each slot that has one.
        ended: the reported ends.
        could_wait: the attempts whose report can wait for a moment.
        storing: the attempts whose results are being stored.
        asked: what raftd has asked of the supervisor and the slots, in order.
        meanwhile: is called with a slot's index after each request that raftd takes back.
    """

    def __init__(self, slots: int = 1, queue_size: int = 1_000) -> None:
        self.now_ms = START_MS
        self.core = SlotCore("n1", slots, ("noop",), GRACE_MS)
        self.processes: dict[int, FakeProcess] = {}
        self.ended: dict[int, AttemptEnded] = {}
        self.could_wait: list[int] = []
        self.storing: list[int] = []
        self.asked: list[str] = []
        self.meanwhile: Callable[[int], object] = lambda slot: None
        self._queue_size = queue_size
        self._timers: dict[TimerKey, int] = {}
        for slot in range(slots):
            self.start_process(slot)
        self.renew()

    def outcomes(self) -> dict[int, AttemptOutcome]:
        """Return the outcome of each attempt whose end was reported, in the order of the reports."""
        return {counter: end.outcome for counter, end in self.ended.items()}

    # --- the leader -------------------------------------------------------------------------------------------------

    def renew(self, lease_ms: int = LEASE_MS, **attempts_ms: int) -> None:
        """Renew the lease, and give attempts leases of their own: ``t3=20_000``."""
        leases = {token(int(name[1:])): self.now_ms + own_ms for name, own_ms in attempts_ms.items()}
        self.do(self.core.set_deadline(self.now_ms + lease_ms, leases, self.now_ms))

    def assign(self, *counters: int, slot: int = 0, run_timeout_ms: int = 0) -> None:
        """Assign attempts to a slot."""
        for counter in counters:
            self.start(assignment(counter, slot=slot, run_timeout_ms=run_timeout_ms))

    def start(self, one: Assignment) -> None:
        """Assign an attempt."""
        self.do(self.core.assign(one, self.now_ms))

    def stop(self, counter: int, reason: StopReason = StopReason.CANCELLED) -> None:
        """Stop an attempt."""
        self.do(self.core.stop(token(counter), reason, self.now_ms))

    def discard(self, *counters: int) -> None:
        """Discard attempts."""
        self.do(self.core.discard([token(counter) for counter in counters], self.now_ms))

    # --- the slots --------------------------------------------------------------------------------------------------

    def begin(self, slot: int = 0) -> int:
        """Let a slot begin its next attempt, and return the attempt; 0 if there is none."""
        request = self.processes[slot].take(self.now_ms)
        return 0 if request is None else request.task_id

    def end(self, slot: int = 0, **report: object) -> None:
        """End the running attempt of a slot with this report, which raftd does not read yet."""
        running = self.processes[slot].running
        assert running is not None
        values: dict[str, object] = {
            "outcome": "succeeded",
            "started_at_ms": self.now_ms,
            "ended_at_ms": self.now_ms,
        }
        self.processes[slot].end(EndReport(running.token, **(values | report)))  # type: ignore[arg-type]  # the test chooses them

    def read(self, slot: int = 0) -> None:
        """Let raftd handle what a slot has sent."""
        process = self.processes[slot]
        while process.frames:
            frame = process.frames.pop(0)
            if isinstance(frame, EndReport):
                self.do(self.core.on_report(slot, frame, self.now_ms))
            else:
                self.do(self.core.on_crash(slot, AttemptOutcome.CRASHED, "crashed", self.now_ms))

    def run_one(self, slot: int = 0) -> bool:
        """Let a slot run one attempt to its end, and let raftd read the report; return whether there was one."""
        self.begin(slot)
        is_running = self.processes[slot].running is not None
        if is_running:
            self.end(slot)
        self.read(slot)
        return is_running

    def run(self, slot: int = 0) -> None:
        """Let a slot run all its attempts."""
        while self.run_one(slot):
            continue

    def go_on(self, slot: int = 0) -> None:
        """End the running attempt of a slot and begin the next one. raftd does not notice that yet."""
        if self.processes[slot].running is not None:
            self.end(slot)
        self.begin(slot)

    def crash(self, slot: int = 0) -> None:
        """End the interpreter of a slot, and the attempt that runs in it."""
        self.processes[slot].crash()

    def queue(self, slot: int = 0) -> list[int]:
        """Return the attempts in the queue of a slot's process."""
        return [request.task_id for request in self.processes[slot].queue]

    def start_process(self, slot: int = 0) -> None:
        """Start a process for a slot."""
        self.processes[slot] = FakeProcess()
        self.do(self.core.on_slot_ready(slot, self.now_ms))

    def exit(self, slot: int = 0, outcome: AttemptOutcome = AttemptOutcome.CRASHED) -> None:
        """End the process of a slot, and tell raftd."""
        self.processes[slot].die()
        self.read(slot)
        self._carry_out(self.core.on_slot_ended(slot, outcome, "the process has ended", self.now_ms))
        del self.processes[slot]
        self.do([])

    # --- raftd ------------------------------------------------------------------------------------------------------

    def shut_down(self, why: str) -> None:
        """Shut the node down."""
        self.do(self.core.shut_down(why, GRACE_MS, self.now_ms))

    def fail(self, counter: int, why: str) -> None:
        """Let an attempt fail, because it has broken a rule of the node."""
        self.do(self.core.fail(token(counter), why, self.now_ms))

    def signal(self, counter: int, number: int) -> None:
        """Send a signal to the program of an attempt."""
        self.do(self.core.signal(token(counter), number, self.now_ms))

    def begin_waiting(self, counter: int) -> None:
        """Let an attempt wait for other tasks."""
        self.do(self.core.begin_waiting(token(counter), self.now_ms))

    def end_waiting(self, counter: int) -> None:
        """End a wait of an attempt."""
        self.do(self.core.end_waiting(token(counter)))

    def stored(self, counter: int, stored: BlobRef | str) -> None:
        """End the storing of a result."""
        self.storing.remove(counter)
        self.do(self.core.on_stored(token(counter), stored, self.now_ms))

    def wait(self, for_ms: int) -> None:
        """Let time pass, and let the timers fire."""
        until_ms = self.now_ms + for_ms
        while due := [(due_ms, str(key), key) for key, due_ms in self._timers.items() if due_ms <= until_ms]:
            self.now_ms, _, key = min(due)
            del self._timers[key]
            self.do(self.core.on_timer(key, self.now_ms))
        self.now_ms = until_ms

    def do(self, actions: list[Action]) -> None:
        """Carry out actions as ``slots.SlotPool`` does, and check that raftd and the slots agree."""
        self._carry_out(actions)
        check_agreement(self.core, self.processes, self.now_ms)

    def _carry_out(self, actions: list[Action]) -> None:
        for action in actions:
            actions += self._answer(action)

    def _answer(self, action: Action) -> list[Action]:
        match action:
            case Send(slot, attempts, deadline_ms):
                assert self.now_ms < deadline_ms, "nothing is sent without a valid lease"
                queue = self.processes[slot].queue
                for attempt in attempts:
                    if len(queue) == self._queue_size:
                        return self.core.on_queue_full(slot, attempt, self.now_ms)
                    queue.append(_request_for(attempt, deadline_ms))
            case TakeBack(slot):
                tokens = self.processes[slot].take_back(lambda: self.meanwhile(slot))
                return self.core.on_taken_back(slot, tokens, self.now_ms)
            case StartTimer(key, delay_ms):
                self._timers[key] = self.now_ms + delay_ms
            case StopTimer(key):
                self._timers.pop(key, None)
            case ContinueSlot(slot):
                self.processes[slot].proceed()
            case StoreResult(attempt):
                self.storing.append(attempt.assignment.task_id)
            case EndAttempt(attempt, ended, can_wait):
                self._end_attempt(attempt, ended, can_wait)
            case LogError(text):
                raise AssertionError(text)
            case BeginOutput():
                pass
            case _:
                self.asked.append(_describe(action))
        return []

    def _end_attempt(self, attempt: Attempt | None, ended: AttemptEnded | None, can_wait: bool) -> None:
        if attempt is not None and attempt.assignment.task_id in self.storing:
            self.storing.remove(attempt.assignment.task_id)
        if ended is not None:
            assert ended.task_id not in self.ended, "an attempt ends once"
            self.ended[ended.task_id] = ended
            if can_wait:
                self.could_wait.append(ended.task_id)


def _describe(action: Action) -> str:
    match action:
        case StopAttempt(attempt):
            return f"stop {attempt.assignment.task_id}"
        case SignalAttempt(attempt, number):
            return f"signal {number} for {attempt.assignment.task_id}"
        case KillSlot(slot):
            return f"kill slot {slot}"
        case AddSlot(slot):
            return f"add slot {slot}"
        case RemoveSlot(slot):
            return f"remove slot {slot}"
        case RemoveResult(path):
            return f"remove {path.decode()}"
        case SetSlotLease(slot, deadline_ms):
            return f"lease slot {slot} until {max(0, deadline_ms - START_MS)}"
        case ReportWaiting(delay_ms):
            return f"report waiting in {delay_ms} ms"
    raise AssertionError(f"unknown action {action}")


def _request_for(attempt: Attempt, deadline_ms: int) -> RunRequest:
    one = attempt.assignment
    return RunRequest(one.task_id, 1, attempt.token_text, one.kind, (), b"", {}, None, deadline_ms, 0, 0)
