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
from tests.verification.workload.ledger import DIE, END, FAIL, FINAL_EVENTS, START, Execution, Ledger
from tests.verification.workload.operations import (
    CASCADE_CODES,
    find_nonlinearizable,
    find_retries,
    is_cancelled_by_cluster,
)

LEASE_S = 6
FAULT_GRACE_S = 4 * LEASE_S
"""How long after a fault is healed it can still cause lost attempts.

For example, a lease that could not be renewed during the fault expires later, and a new leader first grants every node
another full lease. The value allows for a slow machine.
"""

REPORT_DELAY_MS = 100
"""How much shorter than the real duration an attempt's recorded duration may be.

After a delayed report, ``NodeSlots.record_run`` shifts the slot's next attempt forward, but not past the present.
"""

_TERMINAL_CHANGES = frozenset({"succeeded", "failed", "cancelled"})
_CRASH_LIMIT = 5
_NEVER = 1 << 62


def audit(events: Sequence[Event], ledger: Ledger, clock_offset_ns: int) -> list[str]:
    """Return a message for each violation.

    Args:
        clock_offset_ns: wall clock minus the history's monotonic clock.
    """
    auditor = _Auditor(events, ledger, clock_offset_ns)
    violations = [
        *auditor.find_lost_or_duplicated(),
        *auditor.find_unfinished(),
        *auditor.find_overlapping(),
        *auditor.find_unrecorded(),
        *auditor.find_unexplained_attempts(),
        *auditor.find_dependency_violations(),
        *auditor.find_wrong_results(),
        *auditor.find_watch_violations(),
        *auditor.find_excess_requeues(),
    ]
    for key, verdict in find_nonlinearizable(events).items():
        violations.append(f"not linearizable: {key[0]}[{key[1]}]\n{verdict}")
    return violations


@dataclass(frozen=True, slots=True)
class _FaultWindow:
    """The wall-clock interval in which a fault can affect attempts."""

    description: str
    affected: frozenset[str]
    start_ms: float
    end_ms: float


class _Auditor:
    """Indexes a run's history and checks it."""

    def __init__(self, events: Sequence[Event], ledger: Ledger, clock_offset_ns: int) -> None:
        self._events = events
        self._ledger = ledger
        [record] = [event for event in events if event.kind == RECORD]
        self._rows = record.tasks
        self._final_tasks = {task.task_id: task for task in record.tasks}
        self._params: dict[str, Mapping[str, Any]] = {}
        self._acknowledged: dict[str, tuple[str, ...]] = {}
        self._job_ids: dict[str, str] = {}
        self._cancels = {event.subject for event in events if event.kind == CANCEL}
        self._retries = find_retries(events)
        self._faults = [
            _FaultWindow(
                event.subject,
                frozenset(event.params["affected"]),
                (event.invoked_ns + clock_offset_ns) / 1e6,
                (event.returned_ns + clock_offset_ns) / 1e6 + FAULT_GRACE_S * 1000,
            )
            for event in events
            if event.kind == FAULT
        ]
        for event in events:
            if event.kind == SUBMIT and event.response is not None and "task_ids" in event.response:
                self._params[event.subject] = event.params
                self._acknowledged[event.subject] = tuple(event.response["task_ids"])
                self._job_ids[event.subject] = event.response["job_id"]

    # --- acknowledged submissions -------------------------------------------------------------------------------------

    def find_lost_or_duplicated(self) -> Iterator[str]:
        """Find acknowledged tasks that are missing or duplicated, and tasks that no client submitted."""
        for task_id, count in Counter(task.task_id for task in self._rows).items():
            if count > 1:
                yield f"recorded twice: {task_id}"
        by_request: defaultdict[str, dict[int, str]] = defaultdict(dict)
        for task in self._final_tasks.values():
            if task.position in by_request[task.request_id]:
                yield f"recorded twice: {task.request_id}[{task.position}] is {task.task_id} and another"
            by_request[task.request_id][task.position] = task.task_id
        for request_id, task_ids in self._acknowledged.items():
            if len(task_ids) != self._params[request_id]["count"]:
                yield f"{request_id} has {self._params[request_id]['count']} tasks, but the response lists {task_ids}"
            for position, task_id in enumerate(task_ids):
                recorded_id = by_request[request_id].get(position)
                if recorded_id != task_id:
                    yield f"lost: {request_id}[{position}] was acknowledged as {task_id}, the record has {recorded_id}"
        for request_id in by_request.keys() - self._acknowledged.keys():
            yield f"recorded, but not acknowledged: {request_id}"

    def find_unfinished(self) -> Iterator[str]:
        """Find tasks that never finished."""
        for task in self._final_tasks.values():
            if not task.state.terminal:
                yield f"unfinished: {task.task_id} of {task.request_id} is {task.state}"

    # --- executions ---------------------------------------------------------------------------------------------------

    def find_overlapping(self) -> Iterator[str]:
        """Find concurrent attempts of a task: one wrote to the ledger after its successor started."""
        for task_id, executions in self._ledger.items():
            for execution in executions:
                kinds = [line.kind for line in execution.lines]
                final_events = [kind for kind in kinds if kind in FINAL_EVENTS]
                if (
                    kinds.count(START) != 1
                    or kinds[0] != START
                    or len({line.pid for line in execution.lines}) != 1
                ):
                    yield f"one attempt ran twice: {task_id} {execution.token}"
                if len(final_events) > 1 or (final_events and kinds[-1] not in FINAL_EVENTS):
                    yield f"attempt continued after finishing: {task_id} {execution.token}: {kinds[-3:]}"
            for earlier, later in pairwise(executions):
                if earlier.lines[-1].position > later.lines[0].position:
                    overlap_ms = (earlier.lines[-1].time_ns - later.lines[0].time_ns) / 1e6
                    yield f"attempts of {task_id} overlap by {overlap_ms:.0f} ms: {earlier.token} and {later.token}"
                if not (earlier.token < later.token and earlier.attempt < later.attempt):
                    yield f"tokens of {task_id} decreased: {earlier.token}, then {later.token}"

    def find_unrecorded(self) -> Iterator[str]:
        """Find attempts that appear in the ledger but not in the task records."""
        for task_id, executions in self._ledger.items():
            task = self._final_tasks.get(task_id)
            if task is None:
                yield f"ran, but is not recorded: {task_id}"
                continue
            attempts = {attempt.token: attempt for attempt in task.attempts}
            for execution in executions:
                attempt = attempts.get(execution.token)
                if attempt is None or attempt.number != execution.attempt:
                    yield f"ran, but is not recorded: attempt {execution.attempt} of {task_id}, {execution.token}"

    def find_unexplained_attempts(self) -> Iterator[str]:
        """Find attempts whose outcome does not match the ledger, the task's arguments, or the injected faults."""
        for task in self._final_tasks.values():
            params = self._params.get(task.request_id)
            if params is None:
                continue  # `find_lost_or_duplicated` reports this task
            executions = {execution.token: execution for execution in self._ledger.get(task.task_id, [])}
            for number, attempt in enumerate(task.attempts, start=1):
                problem = self._validate_outcome(task, attempt, executions.get(attempt.token), params)
                if attempt.number != number:
                    problem = f"its number should be {number}"
                if problem:
                    label = (
                        f"attempt {attempt.number} of {task.task_id} ({task.request_id}) on {attempt.node}"
                    )
                    yield f"unexplained: {label} {attempt.outcome} ({attempt.reason}): {problem}"
            for attempt in task.attempts[:-1]:
                if attempt.outcome is AttemptOutcome.SUCCEEDED:
                    yield f"ran again after it had succeeded: {task.task_id} of {task.request_id}"
            yield from self._check_final_state(task, params)

    def _validate_outcome(
        self, task: TaskView, attempt: AttemptView, execution: Execution | None, params: Mapping[str, Any]
    ) -> str:
        """Return why this outcome is impossible, or an empty string if it is possible."""
        final_event = execution.final_event if execution is not None else ""
        match attempt.outcome:
            case AttemptOutcome.SUCCEEDED:
                return "" if final_event == END else "no success in the ledger"
            case AttemptOutcome.FAILED:
                return "" if final_event in (FAIL, DIE) else "no failure in the ledger"
            case AttemptOutcome.CRASHED if final_event == DIE:
                return ""  # the workload told this task to kill its own process
            case AttemptOutcome.TIMED_OUT:
                timeout_ms = params["run_timeout_ms"]
                duration_ms = attempt.finished_at_ms - attempt.started_at_ms
                started = attempt.started_at_ms > 0
                has_expired = 0 < timeout_ms <= duration_ms + REPORT_DELAY_MS
                return "" if started and has_expired else f"it lasted {duration_ms} ms"
            case AttemptOutcome.CANCELLED if params["max_failures"] and self._retries[task.task_id]:
                return ""  # the job may have reached its failure limit before the retry
            case AttemptOutcome.CANCELLED:
                # Cancellation does not require a request: a stopping node also requeues its tasks.
                return (
                    ""
                    if self._was_cancelled(task) or self._overlaps_fault(attempt)
                    else "no client cancelled it"
                )
            case "not_started" | "retracted":
                return "" if execution is None else "it had started"
            case AttemptOutcome.LOST | AttemptOutcome.CRASHED:
                return "" if self._overlaps_fault(attempt) else "its node had no fault"
            case _:
                return "unknown outcome"

    def _check_final_state(self, task: TaskView, params: Mapping[str, Any]) -> Iterator[str]:
        if task.state is TaskState.CANCELLED and not self._was_cancelled(task):
            yield f"cancelled without a reason: {task.task_id} of {task.request_id}, {task.reason}"
        charged = (AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT)
        timeout_ms = params.get("run_timeout_ms") or math.inf
        failures = sum(
            # An attempt that exceeded its run timeout is a failure, even if its node is lost while stopping it.
            attempt.outcome in charged or attempt.finished_at_ms - attempt.occupied_at_ms >= timeout_ms
            for attempt in task.attempts
        )
        crashes = sum(
            attempt.outcome in (AttemptOutcome.LOST, AttemptOutcome.CRASHED) for attempt in task.attempts
        )
        if task.state is TaskState.FAILED and failures <= params["retries"] and crashes < _CRASH_LIMIT:
            yield f"failed with retries left: {task.task_id} of {task.request_id}, {task.reason}"

    def _was_cancelled(self, task: TaskView) -> bool:
        return self._has_cancel_request(task) or is_cancelled_by_cluster(task)

    def _has_cancel_request(self, task: TaskView) -> bool:
        targets = {task.task_id, self._job_ids.get(task.request_id) or task.task_id}
        return bool(targets & self._cancels)

    def _overlaps_fault(self, attempt: AttemptView) -> bool:
        # A lost attempt's end time is its node's last contact, shortly before the fault.
        last_ms = attempt.finished_at_ms + (1000 * LEASE_S if attempt.outcome is AttemptOutcome.LOST else 0)
        return any(
            attempt.node in fault.affected
            and fault.start_ms <= last_ms
            and attempt.occupied_at_ms <= fault.end_ms
            for fault in self._faults
        )

    # --- dependencies -------------------------------------------------------------------------------------------------

    def find_dependency_violations(self) -> Iterator[str]:
        """Find violated dependencies.

        A task must not start before its dependencies finish. If a dependency had to succeed and did not, the task must
        be cancelled without running. No other dependency may be given as the cancellation reason. Retrying a
        dependency must requeue the task, unless a client or another dependency keeps it cancelled.
        """
        finished_at = {
            event.subject: index
            for event, index, change in self._watch_events()
            if change in _TERMINAL_CHANGES
        }
        running = [
            (event.subject, index) for event, index, change in self._watch_events() if change == "running"
        ]
        started_at = dict(reversed(running))  # keep the first index of each task
        for task in self._final_tasks.values():
            after = [
                (name, condition, self._resolve_task_ids(name))
                for name, condition in self._params.get(task.request_id, {}).get("after", ())
            ]
            for name, condition, upstream_ids in after:
                for upstream_id in upstream_ids:
                    if condition == "any" and self._retries[upstream_id]:
                        continue  # the dependency may have been met before the retry
                    if self._started_before_finish(task.task_id, upstream_id):
                        yield f"early start: {task.task_id} depends on {name}, but ran before {upstream_id} finished"
                    if started_at.get(task.task_id, _NEVER) < finished_at.get(upstream_id, 0):
                        yield (
                            f"early running event: {task.task_id} depends on {name}, "
                            f"but started before {upstream_id} finished"
                        )
            failed = [
                name
                for name, condition, upstream_ids in after
                if condition == "ok" and not self._all_succeeded(upstream_ids)
            ]
            if failed and (task.attempts or task.state is not TaskState.CANCELLED):
                yield f"not cancelled: {task.task_id} is {task.state}, though {', '.join(failed)} did not succeed"
            is_blocked = self._retries[task.dependency] and (failed or self._has_cancel_request(task))
            if task.reason_code in CASCADE_CODES and task.dependency not in failed and not is_blocked:
                yield f"cancelled although its dependencies succeeded: {task.task_id}, {task.reason}"

    def _resolve_task_ids(self, name: str) -> tuple[str, ...]:
        """Resolve a task or job id to task ids."""
        jobs = (self._acknowledged[request_id] for request_id, job in self._job_ids.items() if job == name)
        return next(jobs, (name,))

    def _all_succeeded(self, task_ids: Sequence[str]) -> bool:
        tasks = [self._final_tasks.get(task_id) for task_id in task_ids]
        return all(task is not None and task.state is TaskState.SUCCEEDED for task in tasks)

    def _started_before_finish(self, task_id: str, upstream_id: str) -> bool:
        """Return whether the ledger shows a task starting before another finished."""
        first = min(
            (execution.lines[0].position for execution in self._ledger.get(task_id, ())), default=_NEVER
        )
        return first < max(
            (execution.lines[-1].position for execution in self._ledger.get(upstream_id, ())), default=-1
        )

    def find_wrong_results(self) -> Iterator[str]:
        """Find results that are missing or did not come from the successful attempt."""
        results = {
            event.subject: event.response["result"]
            for event in self._events
            if event.kind == RESULT and event.response is not None
        }
        for task in self._final_tasks.values():
            if task.state is not TaskState.SUCCEEDED or task.request_id not in self._params:
                continue
            last = task.attempts[-1]
            size = self._params[task.request_id]["result_bytes"]
            expected = f"{task.task_id} {last.number} {last.token}".ljust(size, ".")
            if results.get(task.task_id) != expected:
                yield f"the result of {task.task_id} is {results.get(task.task_id)!r:.80}, not {expected!r:.80}"

    def _watch_events(self) -> Iterator[tuple[Event, int, str]]:
        """Yield the watch events in order, each with its log index and change type."""
        for event in self._events:
            if event.kind == WATCH and event.response is not None and "index" in event.response:
                yield event, event.response["index"], event.response["type"]

    # --- watch --------------------------------------------------------------------------------------------------------

    def find_excess_requeues(self) -> Iterator[str]:
        """Find tasks that were requeued more than once per retry, however often it was resent."""
        counts = Counter(event.subject for event, _, change in self._watch_events() if change == "requeued")
        for task_id, count in counts.items():
            if count > len(self._retries[task_id]):
                yield f"too many requeues of {task_id}: {count} for the retries {sorted(self._retries[task_id])}"

    def find_watch_violations(self) -> Iterator[str]:
        """Find watch events that were reordered, duplicated or silently dropped."""
        changes = [event for event in self._events if event.kind == WATCH and event.response is not None]
        has_gap = any(event.response is not None and event.response.get("gap") for event in changes)
        last_index = 0
        changes_by_task: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
        for event, index, change in self._watch_events():
            if index < last_index:
                yield f"watch index decreased from {last_index} to {index}"
            last_index = index
            if (index, change) in changes_by_task[event.subject]:
                yield f"the watch reported {event.subject} twice: {change} at {index}"
            changes_by_task[event.subject].append((index, change))

        if has_gap or not changes:
            return
        for task in self._final_tasks.values():
            actual = Counter(change for _, change in changes_by_task[task.task_id])
            # An attempt that was only prefetched is never reported as running, and has no start time.
            expected = {
                "submitted": 1,
                "running": sum(attempt.occupied_at_ms > 0 for attempt in task.attempts),
            }
            if (
                any(actual[change] != count for change, count in expected.items())
                or sum(actual[change] for change in _TERMINAL_CHANGES) != 1 + actual["requeued"]
            ):
                yield f"wrong events for {task.task_id} ({task.state}, {len(task.attempts)} attempts): {dict(actual)}"
