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
TOKEN_1 = FencingToken(epoch=1, counter=4)
TOKEN_2 = FencingToken(epoch=1, counter=9)
TOKEN_3 = FencingToken(epoch=2, counter=1)
END = 1_000
"""Time of the final read, which observes every attempt's start and finish."""

TaskHistory = list[TaskOperation]


def op(call: Call, response: Response | None, invoked: int, returned: int | None) -> TaskOperation:
    return Operation("c", call, response, invoked, returned)


def unacknowledged(call: Call, *, invoked: int) -> TaskOperation:
    """Return a call without a response, which may take effect at any later time or never."""
    return op(call, response=None, invoked=invoked, returned=None)


def submitted(invoked: int = 0, returned: int = 1, *, fresh: bool = True, task_id: str = ID) -> TaskOperation:
    """Return an accepted submission."""
    return op(Submit(), Accepted(task_id, fresh), invoked, returned)


def occupied(token: FencingToken = TOKEN_1, until: int = END) -> TaskOperation:
    """Return an operation that starts an attempt."""
    return op(Occupy(token), Done(), invoked=0, returned=until)


def vacated(
    next_state: TaskState | None = SUCCEEDED,
    outcome: AttemptOutcome = AttemptOutcome.SUCCEEDED,
    token: FencingToken = TOKEN_1,
    until: int = END,
) -> TaskOperation:
    """Return an operation that finishes an attempt."""
    return op(Vacate(token, outcome, next_state), Done(), invoked=0, returned=until)


def cancelled(at: int) -> TaskOperation:
    """Return the cancellation of a queued task."""
    return op(Cancel(), CancelRecorded(CANCELLED), invoked=at, returned=at + 1)


def retried(request_id: str = "r1", *, at: int) -> TaskOperation:
    """Return an acknowledged retry."""
    return op(Retry(request_id), Done(), invoked=at, returned=at + 1)


def observed(state: TaskState, *attempts: Attempt, at: int, until: int | None = None) -> TaskOperation:
    """Return a read that showed the task in this state with these attempts."""
    return op(Read(), Observed(ID, state, attempts), invoked=at, returned=at + 1 if until is None else until)


def attempt(outcome: AttemptOutcome = AttemptOutcome.RUNNING, token: FencingToken = TOKEN_1) -> Attempt:
    """Return an attempt as it appears in a read response."""
    return Attempt(token, outcome)


SUCCESSFUL_ATTEMPT = attempt(AttemptOutcome.SUCCEEDED)
FAILED_ONCE = (submitted(), occupied(), vacated(FAILED, LOST), observed(FAILED, attempt(LOST), at=2))
CANCELLED_AFTER_RETRY = (submitted(), cancelled(at=2), retried(at=4), cancelled(at=6))

VALID: dict[str, TaskHistory] = {
    "submitted, run, read": [
        submitted(),
        observed(PENDING, at=2),
        occupied(),
        observed(RUNNING, attempt(), at=4),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=6),
    ],
    "concurrent and later duplicates": [
        submitted(invoked=0, returned=5),
        submitted(invoked=1, returned=4, fresh=False),
        submitted(invoked=7, returned=8, fresh=False),
    ],
    "unacknowledged submission took effect": [unacknowledged(Submit(), invoked=0), observed(PENDING, at=50)],
    "unacknowledged submission was repeated": [
        unacknowledged(Submit(), invoked=0),
        submitted(invoked=3, returned=9, fresh=False),
    ],
    "unacknowledged submission took effect after the repeated one": [
        unacknowledged(Submit(), invoked=0),
        submitted(invoked=3, returned=9),
    ],
    "read during the submission does not see the task yet": [
        op(Read(), NotFound(), invoked=0, returned=5),
        submitted(invoked=0, returned=9),
    ],
    "different request with same id": [submitted(), op(Submit("other"), Conflict(), invoked=2, returned=3)],
    "rejected submission has no effect": [
        op(Submit(), Rejected(), invoked=0, returned=1),
        op(Read(), NotFound(), invoked=2, returned=3),
        submitted(invoked=4, returned=5),
    ],
    "concurrent reads see old and new state": [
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
        occupied(TOKEN_3),
        observed(RUNNING, attempt(LOST), attempt(token=TOKEN_3), at=6),
        vacated(token=TOKEN_3),
    ],
    "cancelled in the queue": [
        submitted(),
        op(Cancel(), CancelRecorded(CANCELLED), invoked=2, returned=3),
        observed(CANCELLED, at=4),
    ],
    "success wins race with cancel": [
        submitted(),
        occupied(),
        op(Cancel(), CancelRecorded(RUNNING), invoked=2, returned=3),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=9),
    ],
    "node lost while cancelling": [
        submitted(),
        occupied(),
        op(Cancel(), CancelRecorded(RUNNING), invoked=2, returned=3),
        vacated(CANCELLED, LOST),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "cancelled in queue after unobserved attempt loss": [
        submitted(),
        occupied(),
        vacated(next_state=None, outcome=LOST),
        observed(RUNNING, attempt(), at=3),
        op(Cancel(), CancelRecorded(CANCELLED), invoked=5, returned=6),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "cancelled while running, vacate unobserved": [
        submitted(),
        occupied(),
        vacated(next_state=None, outcome=LOST),
        op(Cancel(), CancelRecorded(RUNNING), invoked=2, returned=3),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "unacknowledged cancel took effect late": [
        submitted(),
        unacknowledged(Cancel(), invoked=2),
        occupied(),
        observed(RUNNING, attempt(), at=10),
        vacated(CANCELLED, AttemptOutcome.CANCELLED),
        observed(CANCELLED, attempt(AttemptOutcome.CANCELLED), at=12),
    ],
    "unacknowledged cancel never took effect": [
        submitted(),
        unacknowledged(Cancel(), invoked=2),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=10),
    ],
    "prefetched, then running": [
        submitted(),
        occupied(),
        observed(PENDING, attempt(), at=3),
        unacknowledged(StartPrefetched(TOKEN_1), invoked=0),
        observed(RUNNING, attempt(), at=5),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=7),
    ],
    "prefetched attempt finishes before start is recorded": [
        submitted(),
        occupied(),
        unacknowledged(StartPrefetched(TOKEN_1), invoked=0),
        observed(PENDING, attempt(), at=3),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=5),
    ],
    "cancelled while prefetched": [
        submitted(),
        occupied(),
        observed(PENDING, attempt(), at=2),
        op(Cancel(), CancelRecorded(PENDING), invoked=4, returned=5),
        vacated(CANCELLED, LOST),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "job cancellation": [
        submitted(),
        op(Cancel(), CancelRecorded(None), invoked=2, returned=3),
        observed(CANCELLED, at=4),
    ],
    "queue timeout": [submitted(), op(Expire(), Done(), invoked=0, returned=END), observed(FAILED, at=9)],
    "retried task keeps its attempts and succeeds": [
        *FAILED_ONCE,
        retried(at=4),
        observed(PENDING, attempt(LOST), at=6),
        occupied(TOKEN_2),
        vacated(token=TOKEN_2),
    ],
    "retry clears the cancellation request": [
        submitted(),
        occupied(),
        op(Cancel(), CancelRecorded(RUNNING), invoked=2, returned=3),
        vacated(CANCELLED, LOST),
        retried(at=4),
        occupied(TOKEN_2),
        vacated(PENDING, LOST, TOKEN_2),
    ],
    "retry restarts the queue timeout": [
        *FAILED_ONCE,
        retried(at=4),
        op(Expire(), Done(), invoked=0, returned=END),
    ],
    "resent retry has no effect": [*CANCELLED_AFTER_RETRY, retried(at=8), observed(CANCELLED, at=10)],
    "new request id requeues again": [
        *CANCELLED_AFTER_RETRY,
        retried("r2", at=8),
        observed(PENDING, at=10),
    ],
    "rejected retry does not consume its id": [
        submitted(),
        op(Retry("r1"), Rejected(), invoked=2, returned=3),
        cancelled(at=4),
        retried(at=6),
        observed(PENDING, at=8),
    ],
    "unacknowledged retry took effect late": [
        submitted(),
        unacknowledged(Retry("r1"), invoked=2),
        cancelled(at=4),
        observed(PENDING, at=6),
    ],
    "two unacknowledged cancels both took effect": [
        submitted(),
        unacknowledged(Cancel(), invoked=2),
        unacknowledged(Cancel(), invoked=2),
        retried(at=4),
        observed(CANCELLED, at=6),
    ],
}

INVALID: dict[str, TaskHistory] = {
    "stale read after a newer one": [
        submitted(),
        occupied(),
        observed(RUNNING, attempt(), at=2),
        observed(PENDING, at=5),
    ],
    "stale read after completion was observed": [
        submitted(),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=2, until=9),
        observed(RUNNING, attempt(), at=10),
    ],
    "acknowledged submission is lost": [submitted(), op(Read(), NotFound(), invoked=2, returned=3)],
    "acknowledged submission disappears and returns": [
        submitted(),
        op(Read(), NotFound(), invoked=2, returned=3),
        observed(PENDING, at=4),
    ],
    "visible before submission": [observed(PENDING, at=0), submitted(invoked=5, returned=6)],
    "submission returns two ids": [submitted(), submitted(invoked=3, returned=4, fresh=False, task_id="t2")],
    "submission is accepted as new twice": [submitted(), submitted(invoked=3, returned=4)],
    "accepted submission is rejected as a conflict": [
        submitted(),
        op(Submit(), Conflict(), invoked=2, returned=3),
    ],
    "different request with same id is accepted": [
        submitted(),
        op(Submit("other"), Accepted(ID, fresh=False), invoked=2, returned=3),
    ],
    "runs without submission": [occupied(), observed(RUNNING, attempt(), at=2)],
    "runs again after success": [
        submitted(),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=2),
        occupied(TOKEN_2),
        observed(RUNNING, SUCCESSFUL_ATTEMPT, attempt(token=TOKEN_2), at=5),
    ],
    "running attempt reverts to prefetched": [
        submitted(),
        occupied(),
        unacknowledged(StartPrefetched(TOKEN_1), invoked=0),
        observed(RUNNING, attempt(), at=2),
        observed(PENDING, attempt(), at=4),
    ],
    "prefetched on two slots": [
        submitted(),
        occupied(TOKEN_1),
        observed(PENDING, attempt(), at=2),
        occupied(TOKEN_2),
    ],
    "requeued after cancel while prefetched": [
        submitted(),
        occupied(),
        observed(PENDING, attempt(), at=2),
        op(Cancel(), CancelRecorded(PENDING), invoked=4, returned=5),
        vacated(PENDING, LOST),
        observed(PENDING, attempt(LOST), at=9),
    ],
    "two different outcomes": [
        submitted(),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=2),
        observed(FAILED, attempt(AttemptOutcome.FAILED), at=5),
    ],
    "lower token after a higher one": [
        submitted(),
        occupied(TOKEN_2),
        vacated(PENDING, LOST, TOKEN_2),
        occupied(TOKEN_1),
    ],
    "two attempts at the same time": [submitted(), occupied(TOKEN_1), occupied(TOKEN_2)],
    "second attempt while the first one continues": [
        submitted(),
        occupied(TOKEN_1),
        occupied(TOKEN_2),
        vacated(PENDING, LOST, TOKEN_1),
        observed(RUNNING, attempt(), attempt(token=TOKEN_2), at=3),
    ],
    "vacate with wrong token": [submitted(), occupied(TOKEN_2), vacated(token=TOKEN_1)],
    "attempt finishes twice": [submitted(), occupied(), vacated(PENDING, LOST), vacated()],
    "succeeds after cancel in queue": [
        submitted(),
        op(Cancel(), CancelRecorded(CANCELLED), invoked=2, returned=3),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=9),
    ],
    "requeued after cancel while running": [
        submitted(),
        occupied(),
        op(Cancel(), CancelRecorded(RUNNING), invoked=2, returned=3),
        vacated(PENDING, LOST),
        observed(PENDING, attempt(LOST), at=9),
    ],
    "cancelled without a request, after a lost attempt": [
        submitted(),
        occupied(),
        vacated(next_state=None, outcome=LOST),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "cancelled without a request": [submitted(), occupied(), vacated(CANCELLED, AttemptOutcome.CANCELLED)],
    "cancelled before the request": [
        submitted(),
        observed(CANCELLED, at=2),
        op(Cancel(), CancelRecorded(CANCELLED), invoked=5, returned=6),
    ],
    "cancel reports a running task before it runs": [
        submitted(),
        op(Cancel(), CancelRecorded(RUNNING), invoked=2, returned=3),
        observed(PENDING, at=4),
        occupied(),
    ],
    "attempt disappears from the record": [
        submitted(),
        occupied(),
        vacated(PENDING, LOST),
        observed(PENDING, attempt(LOST), at=4),
        occupied(TOKEN_2),
        observed(RUNNING, attempt(token=TOKEN_2), at=8),
    ],
    "succeeds although its only attempt was lost": [submitted(), occupied(), vacated(SUCCEEDED, LOST)],
    "read showed an attempt that never started": [submitted(), observed(RUNNING, attempt(), at=5)],
    "queue timeout after first start": [
        submitted(),
        occupied(),
        vacated(PENDING, LOST),
        observed(PENDING, attempt(LOST), at=2),
        op(Expire(), Done(), invoked=0, returned=END),
    ],
    "requeued without a retry": [*FAILED_ONCE, observed(PENDING, attempt(LOST), at=4)],
    "acknowledged retry is lost": [*FAILED_ONCE, retried(at=4), observed(FAILED, attempt(LOST), at=6)],
    "retry drops the attempts": [*FAILED_ONCE, retried(at=4), observed(PENDING, at=6)],
    "retry reuses a fencing token": [*FAILED_ONCE, retried(at=4), occupied(TOKEN_1)],
    "successful task is retried": [submitted(), occupied(), vacated(until=2), retried(at=4)],
    "two retries requeue after one failure": [*FAILED_ONCE, retried(at=4), retried("r2", at=4)],
    "resent retry requeues again": [*CANCELLED_AFTER_RETRY, retried(at=8), observed(PENDING, at=10)],
}


@pytest.mark.parametrize("name", VALID)
def test_valid_history_is_accepted(name: str) -> None:
    assert is_linearizable(VALID[name], SPECIFICATION), "the brute-force check must agree"
    assert check_history(VALID[name], SPECIFICATION) is None


@pytest.mark.parametrize("name", INVALID)
def test_invalid_history_is_rejected(name: str) -> None:
    assert not is_linearizable(INVALID[name], SPECIFICATION), "the brute-force check must agree"
    assert check_history(INVALID[name], SPECIFICATION) is not None
