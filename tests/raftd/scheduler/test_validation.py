"""The division of work between validation and the rules."""

from typing import get_args

import pytest
from msgspec.structs import replace

from raftd.scheduler.state.commands import (
    Cancel,
    Command,
    GraphEdge,
    GraphTask,
    Invite,
    Purge,
    SetLabels,
    SetSettings,
)
from raftd.scheduler.state.model import Condition, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.scheduler.validation.commands import VALIDATORS, validate_command
from tests.raftd.scheduler.world import SchedulerWorld, graph, submission, task_retry

NOOP = TaskSpec("noop")


def test_every_command_type_declares_its_validation() -> None:
    assert set(VALIDATORS) == set(get_args(Command))


@pytest.mark.parametrize(
    "command",
    [
        submission("", NOOP),
        submission("a", TaskSpec("noop", retries=2_000_000)),
        submission("a", TaskSpec("noop", inputs=("malformed",))),
        submission("a", TaskSpec("noop", inputs=("t1",)), after=(Dependency(1, False, Condition.FAILED),)),
        submission("a", NOOP, after=(Dependency(1, False, Condition.EACH),)),
        graph("a", GraphTask(NOOP, (GraphEdge(0),))),
        graph("a", GraphTask(NOOP, (GraphEdge(1),)), GraphTask(NOOP, (GraphEdge(0),))),
        Purge(finished_before_ms=1 << 60, states=(TaskState.PENDING,)),
        SetLabels("n1", (("mem", "plenty"), ("gpus", "?"), ("python", "new"))),
        SetSettings((("max_queue", 5), ("max_queue", 6))),
        Invite("", "viewer", bytes(32), (1 << 64) - 1),
    ],
)
def test_rules_tolerate_command_that_fails_validation(command: Command) -> None:
    """A leader that runs another version may propose commands that this version considers invalid."""
    assert validate_command(command) is not None
    world = SchedulerWorld(["n1"])
    world.submit()
    assert not isinstance(world.apply(command).replies[0], Rejection)

    # Later entries must neither raise nor violate an invariant.
    world.place()
    world.vacate(1)
    world.place()
    world.apply(Cancel(2), task_retry("retry", 2))


def test_retry_memory_request_is_validated() -> None:
    assert validate_command(replace(task_retry("a", 1), memory_mib=1024)) is None
    assert validate_command(replace(task_retry("a", 1), memory_mib=1 << 31)) is not None
