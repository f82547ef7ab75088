"""Shorthand for dependencies on tasks and jobs."""

from raftd.scheduler.state.model import Condition, Dependency


def ok(target: int) -> Dependency:
    """Wait for a task to succeed."""
    return Dependency(target)


def finished(target: int) -> Dependency:
    """Wait for a task to finish with any outcome."""
    return Dependency(target, condition=Condition.ANY)


def job_ok(target: int | None) -> Dependency:
    assert target is not None
    return Dependency(target, job=True)


def job_finished(target: int | None) -> Dependency:
    assert target is not None
    return Dependency(target, job=True, condition=Condition.ANY)
