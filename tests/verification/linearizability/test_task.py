"""Hand-written single-task histories: invalid ones must be rejected, and unusual but valid ones accepted.

A history is valid if each operation can take effect at some instant between its invocation and its return, in an order
that the task lifecycle allows. Only these times matter, not the order in the list.

- A client operation with ``at=N`` lasts from N to N + 1. By default, the submission lasts from 0 to 1.
- The cluster's own operations (`occupied`, `vacated`, `expired`) are invisible to clients, so they may take effect at
  any time. Only the responses to client operations pin them down.
- All submissions share one request id. ``fresh=False`` means that the cluster recognized a duplicate.
- A PENDING task with an unfinished attempt is *prefetched*: it is assigned to a slot that is still busy.
- Each attempt must have a higher fencing token than the previous one: TOKEN_1 < TOKEN_2 < TOKEN_3.
"""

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
"""A time after all client operations."""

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
    """Finish an attempt, by default successfully. ``next_state`` is the task's resulting state, or None if unknown."""
    return op(Vacate(token, outcome, next_state), Done(), invoked=0, returned=until)


def prefetch_may_start() -> TaskOperation:
    """Return the start of a prefetched attempt, which may be recorded at any time or never."""
    return unacknowledged(StartPrefetched(), invoked=0)


def expired() -> TaskOperation:
    """Return a queue timeout. It applies only if no attempt has followed the submission or the latest retry."""
    return op(Expire(), Done(), invoked=0, returned=END)


def cancel(*, at: int, reported_state: TaskState | None) -> TaskOperation:
    """Return an acknowledged cancellation, with the task state in its response (None if a whole job was cancelled).

    A queued task is CANCELLED immediately. A task with an attempt keeps its state until that attempt finishes.
    """
    return op(Cancel(), CancelRecorded(reported_state), invoked=at, returned=at + 1)


def retried(request_id: str = "r1", *, at: int) -> TaskOperation:
    """Return an acknowledged retry. Each request id requeues a failed or cancelled task at most once."""
    return op(Retry(request_id), Done(), invoked=at, returned=at + 1)


def observed(state: TaskState, *attempts: Attempt, at: int, until: int | None = None) -> TaskOperation:
    """Return a read that showed the task in this state with these attempts."""
    return op(Read(), Observed(ID, state, attempts), invoked=at, returned=at + 1 if until is None else until)


def attempt(outcome: AttemptOutcome = AttemptOutcome.RUNNING, token: FencingToken = TOKEN_1) -> Attempt:
    """Return an attempt as it appears in a read response; by default the first one, still unfinished."""
    return Attempt(token, outcome)


SUCCESSFUL_ATTEMPT = attempt(AttemptOutcome.SUCCEEDED)
# Shared beginnings. The task has failed by time 3, or has been cancelled for the second time by time 7.
FAILED_ONCE = (
    submitted(),
    occupied(),
    vacated(next_state=FAILED, outcome=LOST),
    observed(FAILED, attempt(LOST), at=2),
)
CANCELLED_AFTER_RETRY = (
    submitted(),
    cancel(at=2, reported_state=CANCELLED),
    retried(at=4),
    cancel(at=6, reported_state=CANCELLED),
)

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
    "different request with same id": [
        submitted(),
        op(Submit(content="other"), Conflict(), invoked=2, returned=3),
    ],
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
        vacated(next_state=PENDING, outcome=LOST),
        observed(PENDING, attempt(LOST), at=4),
        occupied(TOKEN_3),
        observed(RUNNING, attempt(LOST), attempt(token=TOKEN_3), at=6),
        vacated(token=TOKEN_3),
    ],
    "cancelled in the queue": [
        submitted(),
        cancel(at=2, reported_state=CANCELLED),
        observed(CANCELLED, at=4),
    ],
    "success wins race with cancel": [
        submitted(),
        occupied(),
        cancel(at=2, reported_state=RUNNING),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=9),
    ],
    "node lost while cancelling": [
        submitted(),
        occupied(),
        cancel(at=2, reported_state=RUNNING),
        vacated(next_state=CANCELLED, outcome=LOST),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "cancelled in queue after unobserved attempt loss": [
        submitted(),
        occupied(),
        vacated(next_state=None, outcome=LOST),
        observed(RUNNING, attempt(), at=3),
        cancel(at=5, reported_state=CANCELLED),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "cancelled while running, vacate unobserved": [
        submitted(),
        occupied(),
        vacated(next_state=None, outcome=LOST),
        cancel(at=2, reported_state=RUNNING),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "unacknowledged cancel took effect late": [
        submitted(),
        unacknowledged(Cancel(), invoked=2),
        occupied(),
        observed(RUNNING, attempt(), at=10),
        vacated(next_state=CANCELLED, outcome=AttemptOutcome.CANCELLED),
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
        prefetch_may_start(),
        observed(RUNNING, attempt(), at=5),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=7),
    ],
    "prefetched attempt finishes before start is recorded": [
        submitted(),
        occupied(),
        prefetch_may_start(),
        observed(PENDING, attempt(), at=3),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=5),
    ],
    "cancelled while prefetched": [
        submitted(),
        occupied(),
        observed(PENDING, attempt(), at=2),
        cancel(at=4, reported_state=PENDING),
        vacated(next_state=CANCELLED, outcome=LOST),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "job cancellation": [
        submitted(),
        cancel(at=2, reported_state=None),
        observed(CANCELLED, at=4),
    ],
    "queue timeout": [submitted(), expired(), observed(FAILED, at=9)],
    "retried task keeps its attempts and succeeds": [
        *FAILED_ONCE,
        retried(at=4),
        observed(PENDING, attempt(LOST), at=6),
        occupied(TOKEN_2),
        vacated(token=TOKEN_2),
    ],
    # If the request still applied, losing the second attempt would cancel the task instead of requeuing it.
    "retry clears the cancellation request": [
        submitted(),
        occupied(),
        cancel(at=2, reported_state=RUNNING),
        vacated(next_state=CANCELLED, outcome=LOST),
        retried(at=4),
        occupied(TOKEN_2),
        vacated(next_state=PENDING, outcome=LOST, token=TOKEN_2),
    ],
    "retry restarts the queue timeout": [
        *FAILED_ONCE,
        retried(at=4),
        expired(),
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
        cancel(at=4, reported_state=CANCELLED),
        retried(at=6),
        observed(PENDING, at=8),
    ],
    # The retry was sent before the cancel, but takes effect after it.
    "unacknowledged retry took effect late": [
        submitted(),
        unacknowledged(Retry("r1"), invoked=2),
        cancel(at=4, reported_state=CANCELLED),
        observed(PENDING, at=6),
    ],
    # One cancel precedes the retry, and the other follows it.
    "two unacknowledged cancels both took effect": [
        submitted(),
        unacknowledged(Cancel(), invoked=2),
        unacknowledged(Cancel(), invoked=2),
        retried(at=4),
        observed(CANCELLED, at=6),
    ],
}


@pytest.mark.parametrize("name", VALID)
def test_valid_history_is_accepted(name: str) -> None:
    assert is_linearizable(VALID[name], SPECIFICATION), "the brute-force check must agree"
    assert check_history(VALID[name], SPECIFICATION) is None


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
        op(Submit(content="other"), Accepted(ID, fresh=False), invoked=2, returned=3),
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
        prefetch_may_start(),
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
        cancel(at=4, reported_state=PENDING),
        vacated(next_state=PENDING, outcome=LOST),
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
        vacated(next_state=PENDING, outcome=LOST, token=TOKEN_2),
        occupied(TOKEN_1),
    ],
    "two attempts at the same time": [submitted(), occupied(TOKEN_1), occupied(TOKEN_2)],
    "second attempt while the first one continues": [
        submitted(),
        occupied(TOKEN_1),
        occupied(TOKEN_2),
        vacated(next_state=PENDING, outcome=LOST, token=TOKEN_1),
        observed(RUNNING, attempt(), attempt(token=TOKEN_2), at=3),
    ],
    "vacate with wrong token": [submitted(), occupied(TOKEN_2), vacated(token=TOKEN_1)],
    "attempt finishes twice": [submitted(), occupied(), vacated(next_state=PENDING, outcome=LOST), vacated()],
    "succeeds after cancel in queue": [
        submitted(),
        cancel(at=2, reported_state=CANCELLED),
        occupied(),
        vacated(),
        observed(SUCCEEDED, SUCCESSFUL_ATTEMPT, at=9),
    ],
    "requeued after cancel while running": [
        submitted(),
        occupied(),
        cancel(at=2, reported_state=RUNNING),
        vacated(next_state=PENDING, outcome=LOST),
        observed(PENDING, attempt(LOST), at=9),
    ],
    "cancelled without a request, after a lost attempt": [
        submitted(),
        occupied(),
        vacated(next_state=None, outcome=LOST),
        observed(CANCELLED, attempt(LOST), at=9),
    ],
    "cancelled without a request": [
        submitted(),
        occupied(),
        vacated(next_state=CANCELLED, outcome=AttemptOutcome.CANCELLED),
    ],
    "cancelled before the request": [
        submitted(),
        observed(CANCELLED, at=2),
        cancel(at=5, reported_state=CANCELLED),
    ],
    "cancel reports a running task before it runs": [
        submitted(),
        cancel(at=2, reported_state=RUNNING),
        observed(PENDING, at=4),
        occupied(),
    ],
    "attempt disappears from the record": [
        submitted(),
        occupied(),
        vacated(next_state=PENDING, outcome=LOST),
        observed(PENDING, attempt(LOST), at=4),
        occupied(TOKEN_2),
        observed(RUNNING, attempt(token=TOKEN_2), at=8),
    ],
    "succeeds although its only attempt was lost": [
        submitted(),
        occupied(),
        vacated(next_state=SUCCEEDED, outcome=LOST),
    ],
    "read showed an attempt that never started": [submitted(), observed(RUNNING, attempt(), at=5)],
    "queue timeout after first start": [
        submitted(),
        occupied(),
        vacated(next_state=PENDING, outcome=LOST),
        observed(PENDING, attempt(LOST), at=2),
        expired(),
    ],
    "requeued without a retry": [*FAILED_ONCE, observed(PENDING, attempt(LOST), at=4)],
    "acknowledged retry is lost": [*FAILED_ONCE, retried(at=4), observed(FAILED, attempt(LOST), at=6)],
    "retry drops the attempts": [*FAILED_ONCE, retried(at=4), observed(PENDING, at=6)],
    "retry reuses a fencing token": [*FAILED_ONCE, retried(at=4), occupied(TOKEN_1)],
    "successful task is retried": [submitted(), occupied(), vacated(until=2), retried(at=4)],
    "two retries requeue after one failure": [*FAILED_ONCE, retried(at=4), retried("r2", at=4)],
    "resent retry requeues again": [*CANCELLED_AFTER_RETRY, retried(at=8), observed(PENDING, at=10)],
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_history_is_rejected(name: str) -> None:
    assert not is_linearizable(INVALID[name], SPECIFICATION), "the brute-force check must agree"
    assert check_history(INVALID[name], SPECIFICATION) is not None
