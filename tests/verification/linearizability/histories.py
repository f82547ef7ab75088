"""Hypothesis strategies for single-task histories, used to test the checker.

`linearizable` takes a random walk through the specification and draws an interval around each linearization point.
`mutated` alters such a history, which may or may not remain linearizable.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TypeAlias

from hypothesis import strategies as st

from raftctl.client.models import AttemptOutcome, FencingToken, TaskState
from tests.verification.linearizability.checker import Operation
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

TaskOperation: TypeAlias = Operation[Call, Response]
History: TypeAlias = tuple[TaskOperation, ...]

ID = "t1"
SPECIFICATION = TaskSpecification(ID)
STEP_INTERVAL = 10
"""Time between consecutive linearization points."""


_CALLS: st.SearchStrategy[Call] = st.sampled_from((Cancel(), Submit("a"), Submit("b"), Retry("r0"), Read()))


def token(counter: int) -> FencingToken:
    """Return the fencing token with this counter."""
    return FencingToken(1, counter)


@st.composite
def linearizable(draw: st.DrawFn, max_size: int = 12) -> History:
    """Draw a history that is linearizable by construction."""
    state: State = None
    history: list[TaskOperation] = []
    for step in range(1, draw(st.integers(1, max_size)) + 1):
        call, response = draw(_steps(state))
        state = draw(st.sampled_from(list(SPECIFICATION.next_states(state, call, response))))
        point = step * STEP_INTERVAL
        invoked = point - draw(st.integers(0, 4 * STEP_INTERVAL))
        if draw(st.integers(0, 5)) == 0:
            history.append(Operation(f"c{step}", call, None, invoked, None))
        else:
            returned = point + draw(st.integers(0, 4 * STEP_INTERVAL))
            history.append(Operation(f"c{step}", call, response, invoked, returned))
    for extra in range(draw(st.integers(0, 2))):
        # This operation never took effect and never returned.
        call = draw(_CALLS)
        history.append(
            Operation(f"never-{extra}", call, None, draw(st.integers(0, max_size * STEP_INTERVAL)), None)
        )
    return tuple(draw(st.permutations(history)))


@st.composite
def mutated(draw: st.DrawFn, max_size: int = 6) -> History:
    """Draw a linearizable history and mutate one operation. The result may or may not be linearizable."""
    history = list(draw(linearizable(max_size)))
    index = draw(st.integers(0, len(history) - 1))
    operation = history[index]
    match draw(st.sampled_from(("response", "later", "sooner", "lost", "call"))):
        case "response" if operation.response is not None:
            history[index] = replace(operation, response=draw(_alternative_responses(operation.response)))
        case "later":
            history[index] = _shift(operation, draw(st.integers(1, 80)))
        case "sooner":
            history[index] = _shift(operation, -draw(st.integers(1, 80)))
        case "lost":
            del history[index]
        case _ if isinstance(operation.call, Occupy | Vacate):
            new_token = token(draw(st.integers(1, 3)))
            history[index] = replace(operation, call=replace(operation.call, token=new_token))
        case _:
            history[index] = replace(operation, call=draw(_CALLS))
    return tuple(history)


def _shift(operation: TaskOperation, offset: int) -> TaskOperation:
    returned = None if operation.returned is None else operation.returned + offset
    return replace(operation, invoked=operation.invoked + offset, returned=returned)


def _steps(state: State) -> st.SearchStrategy[tuple[Call, Response]]:
    """Return a strategy for the next valid call and its response."""
    if state is None:
        return st.sampled_from(
            [(Submit("a"), Accepted(ID)), (Read(), NotFound()), (Submit("a"), Accepted(ID, fresh=False))]
        )
    steps: list[tuple[Call, Response]] = [
        (Read(), Observed(ID, state.state, state.attempts)),
        (Submit("a"), Accepted(ID, fresh=False)),
        (Submit("b"), Conflict()),
    ]
    is_queued = state.state is TaskState.PENDING and not state.has_attempt
    cancelled = TaskState.CANCELLED if is_queued else state.state
    steps += [(Cancel(), CancelRecorded(cancelled)), (Cancel(), CancelRecorded(None))]
    steps += [(Retry(request_id), Done()) for request_id in sorted(state.retry_ids)]
    if state.state in (TaskState.FAILED, TaskState.CANCELLED):
        steps += [(Retry(f"r{len(state.retry_ids)}"), Done())] * 3
    if is_queued:
        number = len(state.attempts) + 1
        steps += [(Occupy(token(number), number), Done())] * 3
        if state.can_expire:
            steps.append((Expire(), Done()))
    if state.has_attempt and state.state is TaskState.PENDING:
        steps += [(StartPrefetched(), Done())] * 2
    if state.has_attempt:
        current = state.attempts[-1].token
        after_loss = (
            (TaskState.CANCELLED,)
            if state.cancelling
            else (TaskState.PENDING, TaskState.PENDING, TaskState.FAILED)
        )
        steps += [(Vacate(current, AttemptOutcome.LOST, next_state), Done()) for next_state in after_loss]
        steps += [(Vacate(current, AttemptOutcome.SUCCEEDED, TaskState.SUCCEEDED), Done())]
    return st.sampled_from(steps)


def _alternative_responses(response: Response) -> st.SearchStrategy[Response]:
    """Return a strategy for alternative responses to the same call."""
    alternatives: list[Response] = [NotFound()]
    match response:
        case Accepted():
            alternatives += [Accepted(ID), Accepted(ID, fresh=False), Accepted("t2"), Conflict()]
        case CancelRecorded():
            alternatives += [CancelRecorded(state) for state in TaskState]
        case Observed(_, state, attempts):
            alternatives += [Observed(ID, other, attempts) for other in TaskState if other is not state]
            alternatives += [
                Observed(ID, state, attempts[:-1]),
                Observed(ID, state, (*attempts, Attempt(token(7)))),
            ]
        case _:
            alternatives += [Observed(ID, TaskState.PENDING), Accepted(ID)]
    return st.sampled_from(alternatives)
