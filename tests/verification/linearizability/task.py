"""Sequential specification of one task.

It follows the guarantees in the README and the state transition table, and shares no code with the state machine.

Each task is checked separately. Tasks are keyed by request id and position in the request, not by task id, so the
checker detects a request that creates duplicate tasks.

Occupy and Vacate are internal operations by which the cluster starts and finishes attempts. Clients cannot observe
their exact times: the history only places each between the submission and the first observation of its effect.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from raftctl.client.models import AttemptOutcome, FencingToken, TaskState


@dataclass(frozen=True, slots=True)
class Attempt:
    """An attempt's fencing token and outcome (RUNNING until it finishes)."""

    token: FencingToken
    outcome: AttemptOutcome = AttemptOutcome.RUNNING

    def __str__(self) -> str:
        return f"{self.token} {self.outcome}"


# Calls.


@dataclass(frozen=True, slots=True)
class Submit:
    """Submit the task. Requests with the same id but different `content` conflict."""

    content: str = ""


@dataclass(frozen=True, slots=True)
class Occupy:
    """Create an attempt. While it is only prefetched, clients still see the task as pending.

    `number` is its position among the task's attempts, from 1, or None if unknown. Without it, the search must try
    every subset of concurrent attempts.
    """

    token: FencingToken
    number: int | None = None


@dataclass(frozen=True, slots=True)
class StartPrefetched:
    """Start running the prefetched attempt. It names no token, so the search treats these calls as interchangeable."""


@dataclass(frozen=True, slots=True)
class Vacate:
    """Finish an attempt. `next_state` is the resulting task state, or None if unknown."""

    token: FencingToken
    outcome: AttemptOutcome
    next_state: TaskState | None


@dataclass(frozen=True, slots=True)
class Expire:
    """Fail the task because its queue timeout has expired."""


@dataclass(frozen=True, slots=True)
class Cancel:
    """Cancel the task, at a client's request or internally, for example after a dependency failed."""


@dataclass(frozen=True, slots=True)
class Retry:
    """Requeue the task if it has failed or been cancelled. Each request id requeues it at most once."""

    request_id: str


@dataclass(frozen=True, slots=True)
class Read:
    """Read the task."""


Call = Submit | Occupy | StartPrefetched | Vacate | Expire | Cancel | Retry | Read


# Responses.


@dataclass(frozen=True, slots=True)
class Accepted:
    """The task was accepted. `fresh` is false if another call with the same request id created it."""

    task_id: str
    fresh: bool = True


@dataclass(frozen=True, slots=True)
class Conflict:
    """The request was rejected because its id was already used for a different request."""


@dataclass(frozen=True, slots=True)
class Rejected:
    """The call had no effect and never will."""


@dataclass(frozen=True, slots=True)
class Done:
    """The operation took effect. This is the response to `Retry`, and to internal operations such as `Occupy`."""


@dataclass(frozen=True, slots=True)
class CancelRecorded:
    """The cancellation was recorded. `state` is the resulting task state, or None if a whole job was cancelled."""

    state: TaskState | None


@dataclass(frozen=True, slots=True)
class Observed:
    """The task's id, state and attempts, as read by a client."""

    task_id: str
    state: TaskState
    attempts: tuple[Attempt, ...] = ()

    def __str__(self) -> str:
        attempts = "; ".join(map(str, self.attempts))
        return f"{self.task_id} {self.state}" + (f" ({attempts})" if attempts else "")


@dataclass(frozen=True, slots=True)
class NotFound:
    """The task does not exist."""


Response = Accepted | Conflict | Rejected | Done | CancelRecorded | Observed | NotFound


# Specification.


@dataclass(frozen=True, slots=True)
class Task:
    """State of a submitted task.

    A pending task may already have an attempt, prefetched to a busy slot.

    Attributes:
        cancelling: the task was cancelled during an attempt. That attempt may still succeed, but no other starts.
        retry_ids: the request ids that have requeued the task.
        can_expire: the queue timeout applies, because no attempt has followed the submission or the latest retry.
    """

    task_id: str
    content: str
    state: TaskState = TaskState.PENDING
    attempts: tuple[Attempt, ...] = ()
    cancelling: bool = False
    retry_ids: frozenset[str] = frozenset()
    can_expire: bool = True

    @property
    def has_attempt(self) -> bool:
        """Whether an attempt is running or prefetched."""
        return bool(self.attempts) and self.attempts[-1].outcome is AttemptOutcome.RUNNING

    def __str__(self) -> str:
        text = str(Observed(self.task_id, self.state, self.attempts))
        return f"{text}, cancelling" if self.cancelling else text


State = Task | None
"""A task's state, or None before submission."""


@dataclass(frozen=True, slots=True)
class TaskSpecification:
    """Sequential specification of one task.

    Attributes:
        task_id: the task's id, or empty if no client ever saw it. If a submission took effect but its response was
            lost, later reads must show this id.
    """

    task_id: str = ""
    initial: State = None

    def next_states(self, state: State, call: Call, response: Response | None) -> Iterable[State]:
        """Return the possible states after this call and response."""
        if isinstance(response, Rejected):
            return (state,)
        match call:
            case Submit():
                return self._submit(state, call, response)
            case Read():
                expected = (
                    NotFound() if state is None else Observed(state.task_id, state.state, state.attempts)
                )
                return (state,) if response in (None, expected) else ()
            case _ if state is None:
                return (state,) if response == NotFound() else ()
            case _ if response == NotFound():
                return ()
            case Cancel():
                return _cancel(state, response)
            case Retry():
                return _retry(state, call.request_id, response)
            case Occupy():
                return _occupy(state, call)
            case StartPrefetched():
                is_waiting = state.state is TaskState.PENDING and state.has_attempt
                return (replace(state, state=TaskState.RUNNING),) if is_waiting else ()
            case Vacate():
                return _vacate(state, call)
            case Expire():
                is_waiting = state.state is TaskState.PENDING and state.can_expire
                return (replace(state, state=TaskState.FAILED),) if is_waiting else ()

    def is_read_only(self, call: Call) -> bool:
        """Return whether this call never changes the task."""
        return isinstance(call, Read)

    def _submit(self, state: State, call: Submit, response: Response | None) -> Iterable[State]:
        match response:
            case Conflict():
                return (state,) if state is not None and state.content != call.content else ()
            case None if state is not None:
                return (state,)
            case None:
                return (Task(self.task_id, call.content),)
            case Accepted(task_id, fresh) if state is None:
                return (Task(task_id, call.content),)
            case Accepted(task_id, fresh) if state is not None:
                same = (state.task_id, state.content) == (task_id, call.content)
                return (state,) if same and not fresh else ()
            case _:
                return ()


def _cancel(task: Task, response: Response | None) -> Iterable[State]:
    if task.has_attempt:
        updated = replace(task, cancelling=True)
    elif task.state is TaskState.PENDING:
        updated = replace(task, state=TaskState.CANCELLED)
    else:
        updated = task
    return (updated,) if response in (None, CancelRecorded(None), CancelRecorded(updated.state)) else ()


def _retry(task: Task, request_id: str, response: Response | None) -> Iterable[State]:
    if response not in (None, Done()):
        return ()
    if request_id in task.retry_ids:
        return (task,)
    if task.state not in (TaskState.FAILED, TaskState.CANCELLED):
        return (task,) if response is None else ()
    retry_ids = task.retry_ids | {request_id}
    return (replace(task, state=TaskState.PENDING, cancelling=False, retry_ids=retry_ids, can_expire=True),)


def _occupy(task: Task, call: Occupy) -> Iterable[State]:
    is_next = call.number in (None, len(task.attempts) + 1)
    is_newer = all(attempt.token < call.token for attempt in task.attempts)
    if task.state is not TaskState.PENDING or task.has_attempt or not is_next or not is_newer:
        return ()
    prefetched = replace(task, attempts=(*task.attempts, Attempt(call.token)), can_expire=False)
    return (replace(prefetched, state=TaskState.RUNNING), prefetched)


def _vacate(task: Task, call: Vacate) -> Iterable[State]:
    # Ignore `task.state`: an attempt may finish before the cluster has recorded its start.
    if task.attempts[-1:] != (Attempt(call.token),):
        return ()
    if call.outcome is AttemptOutcome.SUCCEEDED:
        possible = {TaskState.SUCCEEDED}
    elif call.outcome is AttemptOutcome.RUNNING:
        possible = set()
    elif task.cancelling:
        possible = {TaskState.CANCELLED}  # a cancel during the attempt prevents an automatic retry
    else:
        possible = {TaskState.PENDING, TaskState.FAILED}
    attempts = (*task.attempts[:-1], Attempt(call.token, call.outcome))
    return [
        replace(task, state=next_state, attempts=attempts)
        for next_state in sorted(possible)
        if call.next_state in (None, next_state)
    ]
