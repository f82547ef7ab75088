"""Reasons as a node reports them."""

from raftd.spec.reasons import Reason, ReasonCode

SEGFAULT = Reason.of(ReasonCode.KILLED_BY_SIGNAL, signal=11).wrapped(ReasonCode.PROCESS_DIED)
LEASE_EXPIRED = Reason.of(ReasonCode.LEASE_EXPIRED)
OOM_KILL = Reason.of(ReasonCode.KILLED_BY_SIGNAL, signal=9).wrapped(ReasonCode.OUT_OF_MEMORY)


def task_error(text: str) -> Reason:
    """Return the reason of a task that raised an error."""
    return Reason.of(ReasonCode.TASK_ERROR, text)


def exit_status_reason(status: int, stderr: str) -> Reason:
    """Return the reason of a program that failed with this last line of stderr."""
    return Reason.of(ReasonCode.EXIT_STATUS, f"exit status {status}: {stderr}", status=status, stderr=stderr)
