"""Nested calls end with their parent: a call is cancelled when the attempt that made it ends without success.

An attempt can have more calls than one log entry may update. The rules therefore only add it to
``State.failed_parents``, which turns its unfinished calls into *orphans*. An orphan cannot start, and the planner
cancels it. The attempt leaves the set when its last call finishes.

The client's claim of a parent is not authenticated, because a false one can cancel only the claimant's own call.
"""

from __future__ import annotations

from raftd.scheduler.state.model import AttemptOutcome, Task
from raftd.scheduler.state.replicated import State


def record_if_failed(state: State, task_id: int, attempt: int) -> None:
    """Orphan an attempt's unfinished calls if it has failed. Call this when it ends, and when it gains a call."""
    if (task_id, attempt) in state.indexes.children and _has_failed(state.tasks.get(task_id), attempt):
        state.failed_parents.add((task_id, attempt))


def _has_failed(task: Task | None, attempt: int) -> bool:
    if task is None or not task.attempts:
        return False  # an evicted task may have succeeded
    last = task.attempts[-1]
    if attempt == last.number:
        return last.outcome not in (None, AttemptOutcome.SUCCEEDED)
    return attempt < last.number  # success is final
