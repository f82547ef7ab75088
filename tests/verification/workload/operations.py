"""Splits a run's history into per-task histories for the linearizability checker.

Tasks are keyed by request id and position in the request. Internal operations (Occupy and Vacate) are not in the client
history, so they are inferred from reads.

The SDK may resend an RPC before it receives a response. Each cancellation is therefore listed with its response, and
also with an unknown outcome. A submission is listed once, because it must be idempotent.

A retry's response does not identify the tasks that it requeued in a job, and even a rejected retry may have requeued
some. Each retry is therefore listed with an unknown outcome for every task that it can reach.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias

from raftctl.client.models import AttemptOutcome, FencingToken, TaskState
from raftd.spec.reasons import ReasonCode
from tests.verification.linearizability.checker import (
    Counterexample,
    Operation,
    TooManyConfigurations,
    check_histories,
)
from tests.verification.linearizability.task import (
    Accepted,
    Attempt,
    Call,
    Cancel,
    CancelRecorded,
    Conflict,
    Done,
    Expire,
    NotFound,
    Observed,
    Occupy,
    Read,
    Response,
    Retry,
    StartPrefetched,
    State,
    Submit,
    TaskSpecification,
    Vacate,
)
from tests.verification.workload.history import (
    READ,
    RECORD,
    RETRY,
    SUBMIT,
    WATCH,
    AttemptView,
    Event,
    TaskView,
)

Key: TypeAlias = tuple[str, int]
"""(Request id, the task's position in the request)."""

TaskHistory: TypeAlias = list[Operation[Call, Response]]

CASCADE_CODES = (
    ReasonCode.DEPENDENCY_FAILED,
    ReasonCode.DEPENDENCY_CANCELLED,
    ReasonCode.DEPENDENCY_JOB_FAILED,
)
"""The reason codes of a task that an unsuccessful dependency cancelled."""

CLUSTER_CLIENT = "cluster"
"""Client name for the cluster's internal operations."""


def find_nonlinearizable(
    events: Sequence[Event],
) -> Mapping[Key, Counterexample[State, Call, Response] | TooManyConfigurations]:
    """Return the tasks whose history is not linearizable."""
    partitioned = PartitionedHistory(events)
    return check_histories(
        partitioned.histories, lambda key: TaskSpecification(partitioned.task_ids.get(key, ""))
    )


def find_retries(events: Sequence[Event]) -> defaultdict[str, set[str]]:
    """Return the request ids that may requeue each task: retries of the task, its job or anything upstream.

    A job's id maps to the union over its tasks.
    """
    direct: defaultdict[str, set[str]] = defaultdict(set)
    for event in events:
        if event.kind == RETRY:
            direct[event.subject].add(event.params["request_id"])
    retries: defaultdict[str, set[str]] = defaultdict(set)
    for event in events:  # dependencies are acknowledged before their dependents
        if event.kind != SUBMIT or event.response is None or "task_ids" not in event.response:
            continue
        job_id = event.response["job_id"]
        upstream = [retries[name] for name, condition in event.params["after"] if condition == "ok"]
        for task_id in event.response["task_ids"]:
            retries[task_id].update(direct[task_id], direct[job_id], *upstream)
            if job_id:
                retries[job_id] |= retries[task_id]
    return retries


class PartitionedHistory:
    """A run's history, partitioned by task.

    Attributes:
        histories: each task's operations.
        task_ids: each task's id, if a client has seen it.
    """

    def __init__(self, events: Sequence[Event]) -> None:
        self.histories: defaultdict[Key, TaskHistory] = defaultdict(list)
        self.task_ids: dict[Key, str] = {}
        self._keys: dict[str, list[Key]] = {}
        """Task or job id -> the keys of its tasks."""
        self._final_tasks: dict[str, TaskView] = {}
        self._retries = find_retries(events)
        self._cancellable_requests: set[str] = set()
        """The submissions whose tasks the cluster may cancel, because of a dependency or a failure limit."""
        self._index_tasks(events)
        for event in events:
            self._add(event)
        self._add_internal_operations(events)

    def _index_tasks(self, events: Sequence[Event]) -> None:
        for event in events:
            if event.kind == SUBMIT and event.response is not None and "task_ids" in event.response:
                keys = [(event.subject, position) for position in range(len(event.response["task_ids"]))]
                for key, task_id in zip(keys, event.response["task_ids"], strict=True):
                    self.task_ids.setdefault(key, task_id)
                    self._keys.setdefault(task_id, [key])
                if event.response["job_id"]:
                    self._keys.setdefault(event.response["job_id"], keys)
                if event.params["after"] or event.params["max_failures"]:
                    self._cancellable_requests.add(event.subject)
            elif event.kind == RECORD:
                self._final_tasks = {task.task_id: task for task in event.tasks}
        for task in self._final_tasks.values():
            key = (task.request_id, task.position)
            self.task_ids.setdefault(key, task.task_id)
            self._keys.setdefault(task.task_id, [key])

    def _add(self, event: Event) -> None:
        match event.kind:
            case "submit":
                self._add_submit(event)
            case "cancel":
                self._add_cancel(event)
            case "retry":
                self._add_retry(event)
            case "read" if event.response is not None:
                tasks_by_id = {task.task_id: task for task in event.tasks}
                for key in self._keys[event.subject]:
                    self._put(key, event, Read(), _read_response(tasks_by_id.get(self.task_ids[key])))
            case "record":
                for key, task_id in self.task_ids.items():
                    self._put(key, event, Read(), _read_response(self._final_tasks.get(task_id)))

    def _add_submit(self, event: Event) -> None:
        call = Submit(event.params["content"])
        for position in range(event.params["count"]):
            response: Response | None = None
            if event.response is not None and "conflict" in event.response:
                response = Conflict()
            elif event.response is not None:
                task_ids = event.response["task_ids"]
                response = Accepted(
                    task_ids[position] if position < len(task_ids) else "", event.response["fresh"]
                )
            self._put((event.subject, position), event, call, response)

    def _add_cancel(self, event: Event) -> None:
        for key in self._keys[event.subject]:
            # A resent cancellation can take effect again after each retry.
            for _ in range(1 + len(self._retries[self.task_ids[key]])):
                self._put(key, event, Cancel(), None)
            if event.response is not None:
                self._put(key, event, Cancel(), _cancel_response(event))

    def _add_retry(self, event: Event) -> None:
        call = Retry(event.params["request_id"])
        has_requeued = event.response is not None and event.response.get("requeued_count")
        for key, task_id in self.task_ids.items():
            if call.request_id in self._retries[task_id]:
                self._put(key, event, call, Done() if has_requeued and task_id == event.subject else None)

    def _put(self, key: Key, event: Event, call: Call, response: Response | None) -> None:
        returned = None if response is None else event.returned_ns
        self.histories[key].append(Operation(event.client, call, response, event.invoked_ns, returned))

    def _add_internal_operations(self, events: Sequence[Event]) -> None:
        started_ns, finished_ns = _first_observations(events)
        for task_id, task in self._final_tasks.items():
            [key] = self._keys[task_id]
            if self.task_ids[key] != task_id:
                continue  # a duplicate task, which `audit` reports
            since = min((operation.invoked for operation in self.histories[key]), default=0)
            history = self.histories[key]
            retry_count = len(self._retries[task_id])
            for number, attempt in enumerate(task.attempts, start=1):
                token = attempt.token
                occupy = Occupy(token, number)
                history.append(Operation(CLUSTER_CLIENT, occupy, Done(), since, started_ns[token]))
                history.append(Operation(CLUSTER_CLIENT, StartPrefetched(), None, since, None))
                if attempt.outcome is not AttemptOutcome.RUNNING:
                    # The final record shows neither the state nor the reason that a retry replaced.
                    next_state = None if retry_count else _state_after(task, attempt)
                    vacate = Vacate(token, attempt.outcome, next_state)
                    history.append(Operation(CLUSTER_CLIENT, vacate, Done(), since, finished_ns[token]))
            if task.state is TaskState.FAILED and not task.attempts:
                until = max(event.returned_ns for event in events)
                history.append(Operation(CLUSTER_CLIENT, Expire(), Done(), since, until))
            cancel_count = 1 if is_cancelled_by_cluster(task) else 0
            if task.request_id in self._cancellable_requests:
                cancel_count += retry_count
            history += [Operation(CLUSTER_CLIENT, Cancel(), None, since, None)] * cancel_count


def is_cancelled_by_cluster(task: TaskView) -> bool:
    """Return whether the task was cancelled by its job's failure limit or a dependency, rather than by a client."""
    codes = (ReasonCode.FAILURE_LIMIT, *CASCADE_CODES)
    return task.state is TaskState.CANCELLED and task.reason_code in codes


def _state_after(task: TaskView, attempt: AttemptView) -> TaskState | None:
    """Return the task's state right after this attempt.

    Return None if the task was cancelled, because the record does not show whether it was requeued first.
    """
    if attempt is not task.attempts[-1]:
        return TaskState.PENDING
    return None if task.state is TaskState.CANCELLED else task.state


def _cancel_response(event: Event) -> Response:
    assert event.response is not None
    if "not_found" in event.response:
        return NotFound()
    state = event.response["state"]
    return CancelRecorded(None if state is None else TaskState(state))


def _read_response(task: TaskView | None) -> Response:
    if task is None:
        return NotFound()
    return Observed(
        task.task_id, task.state, tuple(Attempt(attempt.token, attempt.outcome) for attempt in task.attempts)
    )


def _first_observations(events: Iterable[Event]) -> tuple[dict[FencingToken, int], dict[FencingToken, int]]:
    """Return when each attempt was first observed as started, and when as finished."""
    started_ns: dict[FencingToken, int] = {}
    finished_ns: dict[FencingToken, int] = {}
    for event in events:
        if event.kind not in (READ, WATCH, RECORD):
            continue
        for task in event.tasks:
            for attempt in task.attempts:
                if event.returned_ns < started_ns.get(attempt.token, event.returned_ns + 1):
                    started_ns[attempt.token] = event.returned_ns
                if attempt.outcome is AttemptOutcome.RUNNING:
                    continue
                if event.returned_ns < finished_ns.get(attempt.token, event.returned_ns + 1):
                    finished_ns[attempt.token] = event.returned_ns
    return started_ns, finished_ns
