"""Hand-written single-task histories: invalid ones must be rejected, and unusual but valid ones accepted."""

from __future__ import annotations

import pytest

from raftctl.client.models import AttemptOutcome, FencingToken, TaskState
from tests.verification.linearizability.checker import Operation, check_history
from tests.verification.linearizability.histories import ID, SPECIFICATION, TaskOperation
from tests.verification.linearizability.oracle import is_linearizable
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
    Rejected,
    Response,
    Retry,
    StartPrefetched,
    Submit,
    Vacate,
)

PENDING, RUNNING = TaskState.PENDING, TaskState.RUNNING
SUCCEEDED, FAILED, CANCELLED = TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED
LOST = AttemptOutcome.LOST
ONE, TWO, THREE = FencingToken(1, 4), FencingToken(1, 9), FencingToken(2, 1)
END = 1_000
"""Time of the final read, which observes every attempt's start and finish."""

TaskHistory = list[TaskOperation]


def op(call: Call, response: Response | None, invoked: int, returned: int | None) -> TaskOperation:
    return Operation("c", call, response, invoked, returned)


def submitted(invoked: int = 0, returned: int = 1, *, fresh: bool = True, task_id: str = ID) -> TaskOperation:
    """Return an accepted submission."""
    return op(Submit(), Accepted(task_id, fresh), invoked, returned)


def occupied(token: FencingToken = ONE, until: int = END) -> TaskOperation:
    """Return an operation that starts an attempt."""
    return op(Occupy(token), Done(), 0, until)


def vacated(
    next_state: TaskState | None = SUCCEEDED,
    outcome: AttemptOutcome = AttemptOutcome.SUCCEEDED,
    token: FencingToken = ONE,
    until: int = END,
) -> TaskOperation:
    """Return an operation that finishes an attempt."""
    return op(Vacate(token, outcome, next_state), Done(), 0, until)


def cancelled(at: int) -> TaskOperation:
    """Return the cancellation of a queued task."""
    return op(Cancel(), CancelRecorded(CANCELLED), at, at + 1)


def retried(request_id: str = "r1", *, at: int) -> TaskOperation:
    """Return an acknowledged retry."""
    return op(Retry(request_id), Done(), at, at + 1)


def observed(state: TaskState, *attempts: Attempt, at: int, until: int | None = None) -> TaskOperation:
    """Return a read that showed the task in this state with these attempts."""
    return op(Read(), Observed(ID, state, attempts), at, at + 1 if until is None else until)


def attempt(outcome: AttemptOutcome = AttemptOutcome.RUNNING, token: FencingToken = ONE) -> Attempt:
    """Return an attempt as it appears in a read response."""
    return Attempt(token, outcome)


SUCCESSFUL_ATTEMPT = attempt(AttemptOutcome.SUCCEEDED)
FAILED_ONCE = (submitted(), occupied(), vacated(FAILED, LOST), observed(FAILED, attempt(LOST), at=2))
CANCELLED_AFTER_RETRY = (submitted(), cancelled(at=2), retried(at=4), cancelled(at=6))

GOOD: dict[str, TaskHistory] = {
    "submitted, run, read": [
        submitted(),
        observed(PENDING, at=2),
        occupied(),
        observed(RUNNING, attempt(), at=4),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=6),
    ],
    "the same request from two clients at once, and again": [
        submitted(0, 5),
        submitted(1, 4, fresh=False),
        submitted(7, 8, fresh=False),
    ],
    "an unanswered submission took effect": [op(Submit(), None, 0, None), observed(PENDING, at=50)],
    "an unanswered submission was repeated": [op(Submit(), None, 0, None), submitted(3, 9, fresh=False)],
    "an unanswered submission took effect after the repeated one": [
        op(Submit(), None, 0, None),
        submitted(3, 9),
    ],
    "a read during the submission does not see the task yet": [
        op(Read(), NotFound(), 0, 5),
        submitted(0, 9),
    ],
    "another request under the same id": [submitted(), op(Submit("other"), Conflict(), 2, 3)],
    "a full queue refuses a task": [
        op(Submit(), Rejected(), 0, 1),
        op(Read(), NotFound(), 2, 3),
        submitted(4, 5),
    ],
    "two reads at the same time see the old and the new state": [
        submitted(),
        observed(RUNNING, attempt(), at=2, until=9),
        observed(PENDING, at=3, until=8),
        occupied(),
    ],
    "lost and run again": [
        submitted(),
        occupied(),
        vacated(PENDING, LOST),
        observed(PENDING, attempt(LOST), at=4),
        occupied(THREE),
        observed(RUNNING, attempt(LOST), attempt(token=THREE), at=6),
        vacated(token=THREE),
    ],
    "cancelled in the queue": [
        submitted(),
        op(Cancel(), CancelRecorded(CANCELLED), 2, 3),
        observed(CANCELLED, at=4),
    ],
    "cancelled while it ran, but it had already succeeded": [
        submitted(),
        occupied(),
        op(Cancel(), CancelRecorded(RUNNING), 2, 3),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=9),
    ],
    "cancelled while it ran, and its node was lost": [
        submitted(),
        occupied(),
        op(Cancel(), CancelRecorded(RUNNING), 2, 3),
        vacated(CANCELLED, LOST),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "cancelled in the queue after a lost attempt, which no read showed": [
        submitted(),
        occupied(),
        vacated(None, LOST),
        observed(RUNNING, attempt(), at=3),
        op(Cancel(), CancelRecorded(CANCELLED), 5, 6),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "cancelled while it ran, and no read showed the end of the attempt": [
        submitted(),
        occupied(),
        vacated(None, LOST),
        op(Cancel(), CancelRecorded(RUNNING), 2, 3),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "an unanswered cancel took effect late": [
        submitted(),
        op(Cancel(), None, 2, None),
        occupied(),
        observed(RUNNING, attempt(), at=10),
        vacated(CANCELLED, AttemptOutcome.CANCELLED),
        observed(CANCELLED, attempt(AttemptOutcome.CANCELLED), at=12),
    ],
    "an unanswered cancel never took effect": [
        submitted(),
        op(Cancel(), None, 2, None),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=10),
    ],
    "it was reserved on a slot, and then ran": [
        submitted(),
        occupied(),
        observed(PENDING, attempt(), at=3),
        op(StartPrefetched(ONE), None, 0, None),
        observed(RUNNING, attempt(), at=5),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=7),
    ],
    "it was reserved on a slot, and ended before its start was recorded": [
        submitted(),
        occupied(),
        op(StartPrefetched(ONE), None, 0, None),
        observed(PENDING, attempt(), at=3),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=5),
    ],
    "cancelled while it was reserved on a slot": [
        submitted(),
        occupied(),
        observed(PENDING, attempt(), at=2),
        op(Cancel(), CancelRecorded(PENDING), 4, 5),
        vacated(CANCELLED, LOST),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "the cancel of a whole job": [
        submitted(),
        op(Cancel(), CancelRecorded(None), 2, 3),
        observed(CANCELLED, at=4),
    ],
    "it had a queue timeout": [submitted(), op(Expire(), Done(), 0, END), observed(FAILED, at=9)],
    "a retried task keeps its attempts and succeeds": [
        *FAILED_ONCE,
        retried(at=4),
        observed(PENDING, attempt(LOST), at=6),
        occupied(TWO),
        vacated(token=TWO),
    ],
    "a retry clears the cancellation request": [
        submitted(),
        occupied(),
        op(Cancel(), CancelRecorded(RUNNING), 2, 3),
        vacated(CANCELLED, LOST),
        retried(at=4),
        occupied(TWO),
        vacated(PENDING, LOST, TWO),
    ],
    "a retry restarts the queue timeout": [*FAILED_ONCE, retried(at=4), op(Expire(), Done(), 0, END)],
    "a resent retry has no effect": [*CANCELLED_AFTER_RETRY, retried(at=8), observed(CANCELLED, at=10)],
    "a new request id requeues again": [
        *CANCELLED_AFTER_RETRY,
        retried("r2", at=8),
        observed(PENDING, at=10),
    ],
    "a rejected retry does not consume its id": [
        submitted(),
        op(Retry("r1"), Rejected(), 2, 3),
        cancelled(at=4),
        retried(at=6),
        observed(PENDING, at=8),
    ],
    "an unanswered retry took effect late": [
        submitted(),
        op(Retry("r1"), None, 2, None),
        cancelled(at=4),
        observed(PENDING, at=6),
    ],
    "two unanswered cancels both took effect": [
        submitted(),
        op(Cancel(), None, 2, None),
        op(Cancel(), None, 2, None),
        retried(at=4),
        observed(CANCELLED, at=6),
    ],
}

BAD: dict[str, TaskHistory] = {
    "a stale read after a newer one": [
        submitted(),
        occupied(),
        observed(RUNNING, attempt(), at=2),
        observed(PENDING, at=5),
    ],
    "a stale read after another client saw the end": [
        submitted(),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=2, until=9),
        observed(RUNNING, attempt(), at=10),
    ],
    "an acknowledged submission is lost": [submitted(), op(Read(), NotFound(), 2, 3)],
    "an acknowledged submission disappears and returns": [
        submitted(),
        op(Read(), NotFound(), 2, 3),
        observed(PENDING, at=4),
    ],
    "it exists before it was submitted": [observed(PENDING, at=0), submitted(5, 6)],
    "a submission returns two ids": [submitted(), submitted(3, 4, fresh=False, task_id="t2")],
    "a submission is accepted as new twice": [submitted(), submitted(3, 4)],
    "an accepted submission is refused as a conflict": [submitted(), op(Submit(), Conflict(), 2, 3)],
    "another request under the same id is accepted": [
        submitted(),
        op(Submit("other"), Accepted(ID, fresh=False), 2, 3),
    ],
    "it ran, but was never submitted": [occupied(), observed(RUNNING, attempt(), at=2)],
    "an end is undone": [
        submitted(),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=2),
        occupied(TWO),
        observed(RUNNING, SUCCESSFUL_ATTEMPT, attempt(token=TWO), at=5),
    ],
    "a running attempt waits for its slot again": [
        submitted(),
        occupied(),
        op(StartPrefetched(ONE), None, 0, None),
        observed(RUNNING, attempt(), at=2),
        observed(PENDING, attempt(), at=4),
    ],
    "it is reserved on two slots": [
        submitted(),
        occupied(ONE),
        observed(PENDING, attempt(), at=2),
        occupied(TWO),
    ],
    "cancelled while it was reserved on a slot, but it was queued again": [
        submitted(),
        occupied(),
        observed(PENDING, attempt(), at=2),
        op(Cancel(), CancelRecorded(PENDING), 4, 5),
        vacated(PENDING, LOST),
        observed(PENDING, attempt(LOST), at=9),
    ],
    "it ended in two ways": [
        submitted(),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=2),
        observed(FAILED, attempt(AttemptOutcome.FAILED), at=5),
    ],
    "a lower token after a higher one": [
        submitted(),
        occupied(TWO),
        vacated(PENDING, LOST, TWO),
        occupied(ONE),
    ],
    "two attempts at the same time": [submitted(), occupied(ONE), occupied(TWO)],
    "a second attempt while the first one continues": [
        submitted(),
        occupied(ONE),
        occupied(TWO),
        vacated(PENDING, LOST, ONE),
        observed(RUNNING, attempt(), attempt(token=TWO), at=3),
    ],
    "an attempt ends with the token of another one": [submitted(), occupied(TWO), vacated(token=ONE)],
    "an attempt ends twice": [submitted(), occupied(), vacated(PENDING, LOST), vacated()],
    "cancelled in the queue, but it succeeded": [
        submitted(),
        op(Cancel(), CancelRecorded(CANCELLED), 2, 3),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=9),
    ],
    "cancelled while it ran, but it was queued again": [
        submitted(),
        occupied(),
        op(Cancel(), CancelRecorded(RUNNING), 2, 3),
        vacated(PENDING, LOST),
        observed(PENDING, attempt(LOST), at=9),
    ],
    "cancelled without a request, after a lost attempt": [
        submitted(),
        occupied(),
        vacated(None, LOST),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "cancelled without a request": [submitted(), occupied(), vacated(CANCELLED, AttemptOutcome.CANCELLED)],
    "cancelled before the request": [
        submitted(),
        observed(CANCELLED, at=2),
        op(Cancel(), CancelRecorded(CANCELLED), 5, 6),
    ],
    "a cancel reports a running task before it runs": [
        submitted(),
        op(Cancel(), CancelRecorded(RUNNING), 2, 3),
        observed(PENDING, at=4),
        occupied(),
    ],
    "an attempt disappears from the record": [
        submitted(),
        occupied(),
        vacated(PENDING, LOST),
        observed(PENDING, attempt(LOST), at=4),
        occupied(TWO),
        observed(RUNNING, attempt(token=TWO), at=8),
    ],
    "it succeeded although its only attempt was lost": [submitted(), occupied(), vacated(SUCCEEDED, LOST)],
    "a read showed an attempt that never started": [submitted(), observed(RUNNING, attempt(), at=5)],
    "it had a queue timeout although it had run": [
        submitted(),
        occupied(),
        vacated(PENDING, LOST),
        observed(PENDING, attempt(LOST), at=2),
        op(Expire(), Done(), 0, END),
    ],
    "requeued without a retry": [*FAILED_ONCE, observed(PENDING, attempt(LOST), at=4)],
    "an acknowledged retry is lost": [*FAILED_ONCE, retried(at=4), observed(FAILED, attempt(LOST), at=6)],
    "a retry drops the attempts": [*FAILED_ONCE, retried(at=4), observed(PENDING, at=6)],
    "a retry reuses a fencing token": [*FAILED_ONCE, retried(at=4), occupied(ONE)],
    "a successful task is retried": [submitted(), occupied(), vacated(until=2), retried(at=4)],
    "two retries requeue after one failure": [*FAILED_ONCE, retried(at=4), retried("r2", at=4)],
    "a resent retry requeues again": [*CANCELLED_AFTER_RETRY, retried(at=8), observed(PENDING, at=10)],
}


@pytest.mark.parametrize("name", GOOD)
def test_unusual_but_correct_histories_are_accepted(name: str) -> None:
    assert is_linearizable(GOOD[name], SPECIFICATION), "the brute-force check must agree"
    assert check_history(GOOD[name], SPECIFICATION) is None


@pytest.mark.parametrize("name", BAD)
def test_wrong_histories_are_detected(name: str) -> None:
    assert not is_linearizable(BAD[name], SPECIFICATION), "the brute-force check must agree"
    assert check_history(BAD[name], SPECIFICATION) is not None
