"""Reasons as a node reports them."""

from raftd.base.reasons import Reason, ReasonCode


def task_error(text: str) -> Reason:
    """Return the reason of a task that raised an error."""
    return Reason.of(ReasonCode.TASK_ERROR, text)
