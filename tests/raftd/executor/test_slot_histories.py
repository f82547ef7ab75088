"""Randomized slot histories: every attempt must finish exactly once, with a justified outcome."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from raftd.executor.slot_states import STOP_OUTCOMES
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.spec.records import BlobRef
from tests.raftd.executor.slot_world import LEASE_MS, SlotWorld
from tests.support import EFFORT

OWN_SLOTS = 2
SLOTS = OWN_SLOTS + 1  # the last one is an added slot, which has a process only while it is used
BLOB = BlobRef("ab" * 32, 100_000)
OUTCOMES = {"succeeded": AttemptOutcome.SUCCEEDED, "failed": AttemptOutcome.FAILED}


class RandomSlots(SlotWorld):
    """Slots driven by random events, with a record of the ground truth.

    Attributes:
        accepted: the assigned attempts.
        begun: the started attempts, in order.
        discarded: attempts whose end must not be reported.
        possible: the justified outcomes for each attempt.
        waited: slots in which an attempt waited for other tasks, which retracts those queued behind it.
    """

    def __init__(self, random: Random) -> None:
        self.random = random
        self.accepted: list[int] = []
        self.begun: list[int] = []
        self.discarded: set[int] = set()
        self.possible: defaultdict[int, set[AttemptOutcome]] = defaultdict(set)
        self.waited: set[int] = set()
        self._stopped: set[int] = set()  # attempts that raftd has asked the slots to stop
        self._ended: set[int] = set()  # attempts that have ended by themselves, so that a stop comes too late
        self._waits: list[int] = []
        self._wanted = set(range(OWN_SLOTS))  # slots that must have a process
        self._dying: set[int] = set()  # slots whose process raftd wants to end
        super().__init__(OWN_SLOTS, queue_size=4)
        self.on_retract = self.race
        self._events: tuple[Callable[[], object], ...] = (
            *3 * [self.assign_some],
            *8 * [lambda: self.proceed(random.randrange(SLOTS))],
            *3 * [self.read_some],
            *2 * [self.stop_some],
            self.begin_or_end_wait,
            lambda: self.end_process(random.randrange(SLOTS)),
            self.crash_some,
            self.discard_some,
            self.end_storing,
            self.renew,
            self.expire_lease,
            lambda: self.wait(random.choice((1, 100, 1_500))),
        )

    def random_event(self) -> None:
        """Trigger a random event."""
        self.random.choice(self._events)()

    def settle(self) -> None:
        """Run until every attempt has finished."""
        self.renew()
        for slot in range(SLOTS):
            if slot in self._dying:
                self.end_process(slot)
            self.proceed(slot)
            if slot in self.processes:
                self.read(slot)
        self.end_storing()
        self.wait(100)

    # --- the leader -------------------------------------------------------------------------------------------------

    def assign_some(self) -> None:
        slot = self.random.randrange(SLOTS)
        for _ in range(self.random.choice((1, 2, 6))):
            counter = len(self.accepted) + 1
            self.accepted.append(counter)
            timeout_ms = self.random.choice((0, 1_000))
            self.possible[counter] = {AttemptOutcome.TIMED_OUT} if timeout_ms else set()
            self.assign(counter, slot=slot, run_timeout_ms=timeout_ms)

    def stop_some(self) -> None:
        reason = self.random.choice(list(StopReason))
        for counter in self._some():
            self._add_reason(counter, STOP_OUTCOMES[reason])
            self.stop(counter, reason)

    def discard_some(self) -> None:
        for counter in self._some():
            self.discarded.add(counter)
            self.discard(counter)

    def expire_lease(self) -> None:
        """Expire the lease: the supervisor kills all slots, and raftd discards all attempts."""
        self.wait(LEASE_MS)
        for slot in range(SLOTS):
            self.end_process(slot, AttemptOutcome.LOST)
        self.renew(lease_ms=0)
        left = [token.counter for token in self.core.tokens()]
        self.discarded.update(left)
        self.discard(*left)

    # --- the slots --------------------------------------------------------------------------------------------------

    def race(self, slot: int) -> None:
        """Randomly advance a slot while raftd drains its queue."""
        if self.random.random() < 0.2:
            self.proceed(slot)

    def proceed(self, slot: int) -> None:
        """Start a slot's process, or start or finish an attempt in it."""
        process = self.processes.get(slot)
        if process is None:
            if slot in self._wanted:
                self.start_process(slot)
        elif process.running is not None:
            self._end_attempt_in(slot, process.running.task_id)
        elif counter := self.begin(slot):
            self.begun.append(counter)
        else:
            process.acknowledge_stop()

    def _end_attempt_in(self, slot: int, counter: int) -> None:
        random = self.random
        has_output = random.random() < 0.3
        if counter in self._stopped and random.random() < 0.7:
            self.end(slot, outcome="stopped", has_output=has_output)
            return
        outcome = random.choice(("succeeded", "failed"))
        result = random.choice(("inline", "inline", "file"))
        sigterm = outcome == "failed" and random.random() < 0.2
        self._add_reason(counter, OUTCOMES[outcome])
        if result == "inline" and not sigterm:
            # Only a broken rule can still change the outcome.
            self.possible[counter] &= {OUTCOMES[outcome], AttemptOutcome.FAILED}
            self._ended.add(counter)
        self.end(slot, outcome=outcome, result=result, sigterm=sigterm, has_output=has_output)

    def read_some(self) -> None:
        for slot in self.processes:
            if self.random.random() < 0.5:
                self.read(slot)

    def crash_some(self) -> None:
        slot = self.random.choice(list(self.processes) or [0])
        if slot in self.processes and not self.processes[slot].is_blocked:
            self._add_reason_to_running(slot, AttemptOutcome.CRASHED)
            self.crash(slot)

    def end_process(self, slot: int, outcome: AttemptOutcome = AttemptOutcome.CRASHED) -> None:
        if slot in self.processes:
            self._add_reason_to_running(slot, outcome)
            self._dying.discard(slot)
            self.exit(slot, outcome)

    def _add_reason_to_running(self, slot: int, outcome: AttemptOutcome) -> None:
        running = self.processes[slot].running
        if running is not None:
            self._add_reason(running.task_id, outcome)

    # --- the node ---------------------------------------------------------------------------------------------------

    def begin_or_end_wait(self) -> None:
        if self._waits and self.random.random() < 0.5:
            self.end_waiting(self._waits.pop())
            return
        for process in self.processes.values():
            if process.running is not None:
                self._waits.append(process.running.task_id)
                self.waited.add(process.running.task_id)
                self.begin_waiting(process.running.task_id)
                return

    def end_storing(self) -> None:
        for counter in self.storing[:1]:
            if self.random.random() < 0.2:
                self._add_reason(counter, AttemptOutcome.FAILED)
                self.stored(counter, "the disk is damaged")
            else:
                self.stored(counter, BLOB)

    # --- the record -------------------------------------------------------------------------------------------------

    def _some(self) -> list[int]:
        running = sorted(token.counter for token in self.core.tokens())
        return self.random.sample(running, min(len(running), self.random.choice((1, 1, 3))))

    def _add_reason(self, counter: int, outcome: AttemptOutcome) -> None:
        if counter not in self._ended:
            self.possible[counter].add(outcome)

    def record_call(self, what: str, number: int) -> None:
        match what:
            case "stop":
                self._stopped.add(number)
            case "kill slot":
                running = self.processes[number].running
                may_die = self._stopped | self.discarded
                assert running is None or running.task_id in may_die, "another attempt is killed"
                self._dying.add(number)
            case "add slot":
                self._wanted.add(number)
            case "remove slot":
                self._wanted.discard(number)
                self._dying |= {number} & self.processes.keys()


@given(st.integers(0, 1 << 32), st.integers(1, 60), st.booleans())
@settings(max_examples=200 * EFFORT, deadline=None)
def test_every_attempt_ends_once_as_it_really_has(seed: int, length: int, shuts_down: bool) -> None:
    slots = RandomSlots(Random(seed))
    for _ in range(length):
        slots.random_event()
    if shuts_down:
        for token in slots.core.tokens():
            slots._add_reason(token.counter, AttemptOutcome.CANCELLED)
        slots.shut_down()
    rounds = 0
    while not slots.core.is_empty:
        slots.settle()
        rounds += 1
        assert rounds < 1_000, f"these attempts do not end: {slots.core.running()}"
    assert slots.finished.keys() == set(slots.accepted) - slots.discarded
    assert len(slots.begun) == len(set(slots.begun)), "an attempt begins once"
    for counter, end in slots.finished.items():
        has_begun = counter in slots.begun
        assert has_begun == (end.started_at_ms > 0)
        possible = slots.possible[counter]
        if not has_begun:
            possible = (
                possible
                | {AttemptOutcome.NOT_STARTED}
                | ({AttemptOutcome.RETRACTED} if slots.waited else set())
            )
        assert end.outcome in possible
