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
        pytest.param(submission("", NOOP), id="empty request id"),
        pytest.param(submission("a", TaskSpec("noop", retries=2_000_000)), id="too many retries"),
        pytest.param(submission("a", TaskSpec("noop", inputs=("malformed",))), id="malformed input"),
        pytest.param(
            submission(
                "a",
                TaskSpec("noop", inputs=("t1",)),
                after=(Dependency(1, job=False, condition=Condition.FAILED),),
            ),
            id="input from task that must fail",
        ),
        pytest.param(
            submission("a", NOOP, after=(Dependency(1, job=False, condition=Condition.EACH),)),
            id="per-element dependency on a task",
        ),
        pytest.param(graph("a", GraphTask(NOOP, (GraphEdge(position=0),))), id="self-dependency"),
        pytest.param(
            graph("a", GraphTask(NOOP, (GraphEdge(position=1),)), GraphTask(NOOP, (GraphEdge(position=0),))),
            id="cycle",
        ),
        pytest.param(
            Purge(finished_before_ms=1 << 60, states=(TaskState.PENDING,)), id="purge of pending tasks"
        ),
        pytest.param(
            SetLabels("n1", (("mem", "plenty"), ("gpus", "?"), ("python", "new"))), id="malformed labels"
        ),
        pytest.param(SetSettings((("max_queue", 5), ("max_queue", 6))), id="same setting twice"),
        pytest.param(
            Invite(name="", role="viewer", token_digest=bytes(32), duration_ms=(1 << 64) - 1),
            id="unnamed invitation",
        ),
    ],
)
def test_rules_tolerate_command_that_fails_validation(command: Command) -> None:
    """A leader that runs another version may propose commands that this version considers invalid."""
    assert validate_command(command) is not None
    world = SchedulerWorld(["n1"])
    world.submit()  # t1, which some cases refer to; a submission under test becomes t2

    [reply] = world.apply(command).replies  # apply() skips validation
    assert not isinstance(reply, Rejection)

    # Later entries must neither raise nor violate an invariant.
    world.place()
    world.vacate(1)
    world.place()
    world.apply(Cancel(task_id=2), task_retry("retry", task_id=2))


def test_retry_memory_request_is_validated() -> None:
    assert validate_command(replace(task_retry("a", task_id=1), memory_mib=1024)) is None
    assert validate_command(replace(task_retry("a", task_id=1), memory_mib=1 << 31)) is not None
