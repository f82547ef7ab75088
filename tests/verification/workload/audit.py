"""Post-run audit: client responses, the cluster's task records and the ledger must agree.

Each check reads only the history and the ledger, and yields its violations.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from raftctl.client.models import AttemptOutcome, TaskState
from tests.verification.workload.history import (
    CANCEL,
    FAULT,
    RECORD,
    RESULT,
    SUBMIT,
    WATCH,
    AttemptView,
    Event,
    TaskView,
)
from tests.verification.workload.ledger import DIE, END, FAIL, LAST_WORDS, START, Execution, Ledger
from tests.verification.workload.operations import CASCADED, stopped_by_cluster, unexplained

LEASE_S = 6
FAULT_LASTS_S = 4 * LEASE_S
"""How long after a fault is healed it can still cause lost attempts.

For example, a lease that could not be renewed during the fault expires later, and a new leader first grants every node
another full lease. The value allows for a slow machine.
"""

_CHANGES = frozenset({"succeeded", "failed", "cancelled"})
_NEVER = 1 << 62


def audit(events: Sequence[Event], ledger: Ledger, clock_offset_ns: int) -> list[str]:
    """Return a message for each violation.

    Args:
        clock_offset_ns: wall clock minus the history's monotonic clock.
    """
    books = _Books(events, ledger, clock_offset_ns)
    found = [
        *books.lost_or_doubled(),
        *books.not_ended(),
        *books.overlapping(),
        *books.not_in_the_record(),
        *books.unexplained_attempts(),
        *books.out_of_turn(),
        *books.wrong_results(),
        *books.wrong_watch(),
    ]
    for key, verdict in unexplained(events).items():
        found.append(f"not linearizable: {key[0]}[{key[1]}]\n{verdict}")
    return found


@dataclass(frozen=True, slots=True)
class _FaultTime:
    """The wall-clock interval in which a fault can affect attempts."""

    words: str
    touched: frozenset[str]
    begun_ms: float
    over_ms: float


class _Books:
    """Indexes a run's history and checks it."""

    def __init__(self, events: Sequence[Event], ledger: Ledger, clock_offset_ns: int) -> None:
        self._events = events
        self._ledger = ledger
        [record] = [event for event in events if event.what == RECORD]
        self._rows = record.tasks
        self._record = {task.task_id: task for task in record.tasks}
        self._asked: dict[str, Mapping[str, Any]] = {}
        self._acknowledged: dict[str, tuple[str, ...]] = {}
        self._job_ids: dict[str, str] = {}
        self._cancels = {event.about for event in events if event.what == CANCEL}
        self._faults = [
            _FaultTime(
                event.about,
                frozenset(event.asked["touched"]),
                (event.invoked_ns + clock_offset_ns) / 1e6,
                (event.returned_ns + clock_offset_ns) / 1e6 + FAULT_LASTS_S * 1000,
            )
            for event in events
            if event.what == FAULT
        ]
        for event in events:
            if event.what == SUBMIT and event.answer is not None and "task_ids" in event.answer:
                self._asked[event.about] = event.asked
                self._acknowledged[event.about] = tuple(event.answer["task_ids"])
                self._job_ids[event.about] = event.answer["job_id"]

    # --- acknowledged submissions -------------------------------------------------------------------------------------

    def lost_or_doubled(self) -> Iterator[str]:
        """Find acknowledged tasks that are missing or duplicated, and tasks that no client submitted."""
        for task_id, count in Counter(task.task_id for task in self._rows).items():
            if count > 1:
                yield f"recorded twice: {task_id}"
        by_request: defaultdict[str, dict[int, str]] = defaultdict(dict)
        for task in self._record.values():
            if task.position in by_request[task.request_id]:
                yield f"recorded twice: {task.request_id}[{task.position}] is {task.task_id} and another"
            by_request[task.request_id][task.position] = task.task_id
        for request_id, task_ids in self._acknowledged.items():
            if len(task_ids) != self._asked[request_id]["count"]:
                yield f"{request_id} has {self._asked[request_id]['count']} tasks, but was answered with {task_ids}"
            for position, task_id in enumerate(task_ids):
                found = by_request[request_id].get(position)
                if found != task_id:
                    yield f"lost: {request_id}[{position}] was acknowledged as {task_id}, the record has {found}"
        for request_id in by_request.keys() - self._acknowledged.keys():
            yield f"recorded, but not acknowledged: {request_id}"

    def not_ended(self) -> Iterator[str]:
        """Find tasks that never finished."""
        for task in self._record.values():
            if not task.state.terminal:
                yield f"not ended: {task.task_id} of {task.request_id} is {task.state}"

    # --- executions ---------------------------------------------------------------------------------------------------

    def overlapping(self) -> Iterator[str]:
        """Find concurrent attempts of a task: one wrote to the ledger after its successor started."""
        for task_id, executions in self._ledger.items():
            for execution in executions:
                whats = [line.what for line in execution.lines]
                words = [what for what in whats if what in LAST_WORDS]
                if (
                    whats.count(START) != 1
                    or whats[0] != START
                    or len({one.pid for one in execution.lines}) != 1
                ):
                    yield f"one attempt ran twice: {task_id} {execution.token}"
                if len(words) > 1 or (words and whats[-1] not in LAST_WORDS):
                    yield f"an attempt continued after its end: {task_id} {execution.token}: {whats[-3:]}"
            for one, other in pairwise(executions):
                if one.lines[-1].place > other.lines[0].place:
                    late_ms = (one.lines[-1].time_ns - other.lines[0].time_ns) / 1e6
                    yield f"two attempts of {task_id} at once, for {late_ms:.0f} ms: {one.token} and {other.token}"
                if not (one.token < other.token and one.attempt < other.attempt):
                    yield f"tokens of {task_id} decreased: {one.token}, then {other.token}"

    def not_in_the_record(self) -> Iterator[str]:
        """Find attempts that appear in the ledger but not in the task records."""
        for task_id, executions in self._ledger.items():
            task = self._record.get(task_id)
            if task is None:
                yield f"ran, but is not recorded: {task_id}"
                continue
            attempts = {one.token: one for one in task.attempts}
            for execution in executions:
                attempt = attempts.get(execution.token)
                if attempt is None or attempt.number != execution.attempt:
                    yield f"ran, but is not recorded: attempt {execution.attempt} of {task_id}, {execution.token}"

    def unexplained_attempts(self) -> Iterator[str]:
        """Find attempts whose outcome does not match the ledger, the task's arguments, or the injected faults."""
        for task in self._record.values():
            asked = self._asked.get(task.request_id)
            if asked is None:
                continue  # `lost_or_doubled` reports this task
            executions = {one.token: one for one in self._ledger.get(task.task_id, [])}
            for number, attempt in enumerate(task.attempts, start=1):
                why_not = self._why_not(task, attempt, executions.get(attempt.token), asked)
                if attempt.number != number:
                    why_not = f"its number should be {number}"
                if why_not:
                    what = f"attempt {attempt.number} of {task.task_id} ({task.request_id}) on {attempt.node}"
                    yield f"unexplained: {what} {attempt.outcome} ({attempt.reason}): {why_not}"
            for attempt in task.attempts[:-1]:
                if attempt.outcome is AttemptOutcome.SUCCEEDED:
                    yield f"ran again after it had succeeded: {task.task_id} of {task.request_id}"
            yield from self._wrong_end(task, asked)

    def _why_not(
        self, task: TaskView, attempt: AttemptView, execution: Execution | None, asked: Mapping[str, Any]
    ) -> str:
        """Return why this outcome is impossible, or an empty string if it is possible."""
        last_word = execution.last_word if execution is not None else ""
        match attempt.outcome:
            case AttemptOutcome.SUCCEEDED:
                return "" if last_word == END else "the ledger has no end of it"
            case AttemptOutcome.FAILED:
                return "" if last_word in (FAIL, DIE) else "the ledger has no failure of it"
            case AttemptOutcome.CRASHED if last_word == DIE:
                return ""  # the workload told this task to kill its own process
            case AttemptOutcome.TIMED_OUT:
                timeout_ms = asked["run_timeout_ms"]
                lasted_ms = attempt.ended_at_ms - attempt.started_at_ms
                started = attempt.started_at_ms > 0
                return "" if started and 0 < timeout_ms <= lasted_ms else f"it lasted {lasted_ms} ms"
            case AttemptOutcome.CANCELLED:
                # Cancellation does not require a request: a stopping node also requeues its tasks.
                return (
                    "" if self._was_cancelled(task) or self._was_struck(attempt) else "no client cancelled it"
                )
            case "not_started" | "withdrawn":
                return "" if execution is None else "it had started"
            case AttemptOutcome.LOST | AttemptOutcome.CRASHED:
                return "" if self._was_struck(attempt) else "its node had no fault"
            case _:
                return "this outcome is unknown"

    def _wrong_end(self, task: TaskView, asked: Mapping[str, Any]) -> Iterator[str]:
        if task.state is TaskState.CANCELLED and not self._was_cancelled(task):
            yield f"cancelled without a reason: {task.task_id} of {task.request_id}, {task.reason}"
        charged = (AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT)
        timeout_ms = asked.get("run_timeout_ms") or math.inf
        failures = sum(
            # An attempt that exceeded its run timeout is a failure, even if its node is lost while stopping it.
            attempt.outcome in charged or attempt.ended_at_ms - attempt.occupied_at_ms >= timeout_ms
            for attempt in task.attempts
        )
        crashes = sum(
            attempt.outcome in (AttemptOutcome.LOST, AttemptOutcome.CRASHED) for attempt in task.attempts
        )
        if task.state is TaskState.FAILED and failures <= asked["retries"] and crashes < 5:
            yield f"failed with retries left: {task.task_id} of {task.request_id}, {task.reason}"

    def _was_cancelled(self, task: TaskView) -> bool:
        asked_for = {task.task_id, self._job_ids.get(task.request_id) or task.task_id}
        return bool(asked_for & self._cancels) or stopped_by_cluster(task)

    def _was_struck(self, attempt: AttemptView) -> bool:
        # A lost attempt's end time is its node's last contact, shortly before the fault.
        last_ms = attempt.ended_at_ms + (1000 * LEASE_S if attempt.outcome is AttemptOutcome.LOST else 0)
        return any(
            attempt.node in fault.touched
            and fault.begun_ms <= last_ms
            and attempt.occupied_at_ms <= fault.over_ms
            for fault in self._faults
        )

    # --- dependencies -------------------------------------------------------------------------------------------------

    def out_of_turn(self) -> Iterator[str]:
        """Find violated dependencies.

        A task must not start before its dependencies finish. If a dependency had to succeed and did not, the task must
        be cancelled without running. No other dependency may be given as the cancellation reason.
        """
        ended = {event.about: index for event, index, change in self._told() if change in _CHANGES}
        running = [(event.about, index) for event, index, change in self._told() if change == "running"]
        begun = dict(reversed(running))  # keep the first index of each task
        for task in self._record.values():
            after = [
                (name, need, self._tasks_of(name))
                for name, need in self._asked.get(task.request_id, {}).get("after", ())
            ]
            for name, _, others in after:
                for other in others:
                    if self._wrote_before_the_end(task.task_id, other):
                        yield f"ran too soon: {task.task_id} depends on {name}, but started before {other} ended"
                    if begun.get(task.task_id, _NEVER) < ended.get(other, 0):
                        yield f"recorded too soon: {task.task_id} depends on {name}, but started before {other} ended"
            wrong = [name for name, need, others in after if need == "ok" and not self._all_succeeded(others)]
            if wrong and (task.attempts or task.state is not TaskState.CANCELLED):
                yield f"not cancelled: {task.task_id} is {task.state}, though {', '.join(wrong)} did not succeed"
            if CASCADED in task.reason and task.reason.removeprefix(CASCADED).split(",")[0] not in wrong:
                yield f"cancelled although its dependencies succeeded: {task.task_id}, {task.reason}"

    def _tasks_of(self, name: str) -> tuple[str, ...]:
        """Resolve a task or job id to task ids."""
        jobs = (self._acknowledged[request_id] for request_id, job in self._job_ids.items() if job == name)
        return next(jobs, (name,))

    def _all_succeeded(self, task_ids: Sequence[str]) -> bool:
        found = [self._record.get(task_id) for task_id in task_ids]
        return all(task is not None and task.state is TaskState.SUCCEEDED for task in found)

    def _wrote_before_the_end(self, task_id: str, other: str) -> bool:
        """Return whether the ledger shows a task starting before another finished."""
        first = min((one.lines[0].place for one in self._ledger.get(task_id, ())), default=_NEVER)
        return first < max((one.lines[-1].place for one in self._ledger.get(other, ())), default=-1)

    def wrong_results(self) -> Iterator[str]:
        """Find results that are missing or did not come from the successful attempt."""
        results = {
            event.about: event.answer["result"]
            for event in self._events
            if event.what == RESULT and event.answer is not None
        }
        for task in self._record.values():
            if task.state is not TaskState.SUCCEEDED or task.request_id not in self._asked:
                continue
            last = task.attempts[-1]
            size = self._asked[task.request_id]["result_bytes"]
            expected = f"{task.task_id} {last.number} {last.token}".ljust(size, ".")
            if results.get(task.task_id) != expected:
                yield f"the result of {task.task_id} is {results.get(task.task_id)!r:.80}, not {expected!r:.80}"

    def _told(self) -> Iterator[tuple[Event, int, str]]:
        """Yield the watch events in order, each with its log index and change type."""
        for event in self._events:
            if event.what == WATCH and event.answer is not None and "index" in event.answer:
                yield event, event.answer["index"], event.answer["change"]

    # --- watch --------------------------------------------------------------------------------------------------------

    def wrong_watch(self) -> Iterator[str]:
        """Find watch events that were reordered, duplicated or silently dropped."""
        changes = [event for event in self._events if event.what == WATCH and event.answer is not None]
        gap = any(event.answer is not None and event.answer.get("gap") for event in changes)
        last_index = 0
        told: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
        for event, index, change in self._told():
            if index < last_index:
                yield f"the watch went back from {last_index} to {index}"
            last_index = index
            if (index, change) in told[event.about]:
                yield f"the watch reported {event.about} twice: {change} at {index}"
            told[event.about].append((index, change))
        for task in self._record.values() if not gap and changes else ():
            seen = Counter(change for _, change in told[task.task_id])
            # An attempt that was only prefetched is never reported as running, and has no start time.
            expected = {"submitted": 1, "running": sum(one.occupied_at_ms > 0 for one in task.attempts)}
            if (
                any(seen[change] != count for change, count in expected.items())
                or sum(seen[one] for one in _CHANGES) != 1
            ):
                yield f"wrong changes of {task.task_id} ({task.state}, {len(task.attempts)} attempts): {dict(seen)}"
