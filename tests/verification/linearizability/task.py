"""Specification of one task, against which histories are checked.

The specification follows the promises in the README and the table of transitions, and shares no code with the state
machine.

The checker looks at each task separately. A task is identified by the request that submitted it, and by its position in
that request, not by the task id. So the checker notices if the cluster creates two tasks for one request.

The cluster starts and ends attempts by itself. The specification describes this with the operations Occupy and Vacate.
No client knows exactly when they happened. The history says only that each happened after the submission, and before a
client first saw its effect.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from raftctl.client.models import AttemptOutcome, FencingToken, TaskState


@dataclass(frozen=True, slots=True)
class Run:
    """An attempt: its token, and its outcome (RUNNING until it ends)."""

    token: FencingToken
    outcome: AttemptOutcome = AttemptOutcome.RUNNING

    def __str__(self) -> str:
        return f"{self.token} {self.outcome}"


# --- calls ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Submit:
    """Submit the task. Two requests with the same id but another `content` are in conflict."""

    content: str = ""


@dataclass(frozen=True, slots=True)
class Occupy:
    """Start an attempt. If the attempt has to wait for its slot, clients still see the task as pending."""

    token: FencingToken


@dataclass(frozen=True, slots=True)
class TakeTurn:
    """Start to run an attempt that waited for its slot."""

    token: FencingToken


@dataclass(frozen=True, slots=True)
class Vacate:
    """End an attempt. `then` is the state of the task after that; None if it is unknown."""

    token: FencingToken
    outcome: AttemptOutcome
    then: TaskState | None


@dataclass(frozen=True, slots=True)
class Expire:
    """End the task because it was queued for too long."""


@dataclass(frozen=True, slots=True)
class Cancel:
    """Cancel the task. A client does this, or the cluster itself, for example because a dependency has failed."""


@dataclass(frozen=True, slots=True)
class Read:
    """Read the task."""


Call = Submit | Occupy | TakeTurn | Vacate | Expire | Cancel | Read


# --- answers ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Accepted:
    """The task was accepted with this id. `fresh` is false if another call with the same request id had created it."""

    task_id: str
    fresh: bool = True


@dataclass(frozen=True, slots=True)
class Conflict:
    """The request was refused, because its id was already used for a different request."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The call had no effect and never will."""


@dataclass(frozen=True, slots=True)
class Done:
    """The operation took effect. What the cluster does by itself, such as `Occupy`, always has this answer."""


@dataclass(frozen=True, slots=True)
class Stopped:
    """The cancel was recorded. `state` is the task's state after that; None if the client cancelled a whole job."""

    state: TaskState | None


@dataclass(frozen=True, slots=True)
class Seen:
    """The task as a client has read it: its id, its state and its attempts."""

    task_id: str
    state: TaskState
    runs: tuple[Run, ...] = ()

    def __str__(self) -> str:
        runs = "; ".join(map(str, self.runs))
        return f"{self.task_id} {self.state}" + (f" ({runs})" if runs else "")


@dataclass(frozen=True, slots=True)
class NotFound:
    """The task does not exist."""


Answer = Accepted | Conflict | Refused | Done | Stopped | Seen | NotFound


# --- specification ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Task:
    """State of a submitted task.

    A pending task can have an attempt already: the attempt then waits for a slot on which another task still runs.

    Attributes:
        cancelling: the task was cancelled during an attempt. This attempt may still succeed, but no other one starts.
    """

    task_id: str
    content: str
    state: TaskState = TaskState.PENDING
    runs: tuple[Run, ...] = ()
    cancelling: bool = False

    @property
    def has_attempt(self) -> bool:
        """Return whether there is an attempt that runs or waits for its slot."""
        return bool(self.runs) and self.runs[-1].outcome is AttemptOutcome.RUNNING

    def __str__(self) -> str:
        return f"{Seen(self.task_id, self.state, self.runs)}" + ", to be cancelled" * self.cancelling


State = Task | None
"""The state of a task; None before the task is submitted."""


@dataclass(frozen=True, slots=True)
class TaskSpecification:
    """Behaviour of one task.

    Attributes:
        task_id: the id of the task; empty if no client has ever seen it. If a submission took effect but got no answer,
            later reads must show this id.
    """

    task_id: str = ""
    initial: State = None

    def after(self, state: State, call: Call, answer: Answer | None) -> Iterable[State]:
        """Return the possible states after this call with this answer."""
        if isinstance(answer, Refused):
            return (state,)
        match call:
            case Submit():
                return self._submit(state, call, answer)
            case Read():
                expected = NotFound() if state is None else Seen(state.task_id, state.state, state.runs)
                return (state,) if answer in (None, expected) else ()
            case _ if state is None:
                return (state,) if answer == NotFound() else ()
            case _ if answer == NotFound():
                return ()
            case Cancel():
                return _cancel(state, answer)
            case Occupy():
                return _occupy(state, call.token)
            case TakeTurn():
                waits = state.state is TaskState.PENDING and state.runs[-1:] == (Run(call.token),)
                return (replace(state, state=TaskState.RUNNING),) if waits else ()
            case Vacate():
                return _vacate(state, call)
            case Expire():
                waits = state.state is TaskState.PENDING and not state.runs
                return (replace(state, state=TaskState.FAILED),) if waits else ()

    def only_reads(self, call: Call) -> bool:
        """Return whether calls of this kind never change the task."""
        return isinstance(call, Read)

    def _submit(self, state: State, call: Submit, answer: Answer | None) -> Iterable[State]:
        match answer:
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


def _cancel(task: Task, answer: Answer | None) -> Iterable[State]:
    if task.has_attempt:
        following = replace(task, cancelling=True)
    elif task.state is TaskState.PENDING:
        following = replace(task, state=TaskState.CANCELLED)
    else:
        following = task
    return (following,) if answer in (None, Stopped(None), Stopped(following.state)) else ()


def _occupy(task: Task, token: FencingToken) -> Iterable[State]:
    grows = all(run.token < token for run in task.runs)
    if task.state is not TaskState.PENDING or task.has_attempt or not grows:
        return ()
    runs = (*task.runs, Run(token))
    return (replace(task, state=TaskState.RUNNING, runs=runs), replace(task, runs=runs))


def _vacate(task: Task, call: Vacate) -> Iterable[State]:
    # Do not check `task.state`: an attempt may end before the cluster has recorded that it started to run.
    if task.runs[-1:] != (Run(call.token),):
        return ()
    if call.outcome is AttemptOutcome.SUCCEEDED:
        possible = {TaskState.SUCCEEDED}
    elif call.outcome is AttemptOutcome.RUNNING:
        possible = set()
    elif task.cancelling:
        possible = {TaskState.CANCELLED}  # a cancel during the attempt prevents the retry
    else:
        possible = {TaskState.PENDING, TaskState.FAILED}
    runs = (*task.runs[:-1], Run(call.token, call.outcome))
    return [replace(task, state=then, runs=runs) for then in sorted(possible) if call.then in (None, then)]
