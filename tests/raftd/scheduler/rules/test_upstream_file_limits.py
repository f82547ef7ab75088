"""Tests for the limits on upstream files. Most tests lower a limit, so that a few files reach it.

An input such as "t1:a" or "j1:*.csv" selects output files of a task or job, and implies a dependency on its success.
``submit(world, *inputs)`` submits a consumer. ``run_with_outputs`` lets a task succeed with the named files.
"""

import pytest

from raftd.scheduler.rules import upstream_files
from raftd.scheduler.state.commands import GraphTask
from raftd.scheduler.state.model import TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.spec.reason_messages import describe_reason
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.settings import Settings
from tests.raftd.scheduler.rules.file_passing import reload_state, run_with_outputs, submit
from tests.raftd.scheduler.world import SchedulerWorld, graph, submission


def test_too_many_files_fail_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_files, "MAX_RECEIVED", 1)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    task_id = submit(world, f"t{first}:*").first_task_id
    run_with_outputs(world, first, "a", "b")
    task = world.task(task_id)
    assert task.state is TaskState.FAILED
    assert task.reason == Reason.of(ReasonCode.TOO_MANY_INPUTS, count=2, limit=1)


def test_total_fan_out_is_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each distinct pattern passes on two files. The third consumer finds four passed on, which is over the limit."""
    monkeypatch.setattr(upstream_files, "MAX_FAN_OUT", 3)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    consumers = [submit(world, f"t{first}:{pattern}").first_task_id for pattern in ("*", "?", "[ab]")]
    run_with_outputs(world, first, "a", "b")
    assert [world.task(task_id).state for task_id in consumers] == [
        TaskState.PENDING,
        TaskState.PENDING,
        TaskState.FAILED,
    ]
    assert world.task(consumers[2]).reason == Reason.of(ReasonCode.FAN_OUT_LIMIT, source="t1", limit=3)

    # A graph with the same tasks is rejected immediately, because the files exist now.
    tasks = [GraphTask(TaskSpec("noop", args=(str(number),), inputs=(f"t{first}:*",))) for number in range(3)]
    assert world.expect_rejection(graph("g", *tasks)) == "blob_not_found"
    world.accept(graph("g2", *tasks[:2]))


@pytest.mark.parametrize(
    ("limit", "states"),
    [
        ("MAX_FAN_OUT", [TaskState.PENDING, TaskState.PENDING, TaskState.PENDING]),
        ("MAX_REFERENCES", [TaskState.PENDING, TaskState.FAILED, TaskState.FAILED]),
    ],
)
def test_file_limits_apply_equally_after_snapshot(
    monkeypatch: pytest.MonkeyPatch, limit: str, states: list[TaskState]
) -> None:
    """Three identical tasks share one list of two files. It counts once as fan-out, but per task as references."""
    monkeypatch.setattr(upstream_files, limit, 3)
    for has_restarted in (False, True):
        world = SchedulerWorld(["n1"])
        first = world.submit()
        consumer = world.accept(graph("g", *[GraphTask(TaskSpec("noop", inputs=(f"t{first}:*",)))] * 3))
        if has_restarted:
            reload_state(world)
        run_with_outputs(world, first, "a", "b")
        assert [world.task(task_id).state for task_id in consumer.task_ids] == states


def test_oversized_file_names_fail_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_files, "MAX_RECEIVED_BYTES", 1_000)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    consumer = submit(world, f"t{first}:*").first_task_id
    run_with_outputs(world, first, "\U0001f600" * 250)  # four bytes per character
    assert world.task(consumer).state is TaskState.FAILED
    assert "too long" in describe_reason(world.task(consumer).reason)


def test_received_files_count_toward_memory_limit() -> None:
    world = SchedulerWorld(["n1"], settings=Settings(max_queue_memory_bytes=500))
    first = world.submit()
    consumer = submit(world, f"t{first}:*").first_task_id
    # The references to these eight files use up the memory limit.
    run_with_outputs(world, first, *"abcdefgh")
    rejection = world.propose(submission("r", TaskSpec("noop", args=("x",))))
    assert isinstance(rejection, Rejection)
    assert "max_queue_memory_bytes" in rejection.message

    # Cancelling the consumer frees the memory.
    world.cancel(consumer)
    submit(world)


@pytest.mark.parametrize(
    ("pattern", "reason"),
    [("/a" * 2000, "too long"), ("[" * 2000, "too long"), ("[\0-\uffff]" * 100, "too wide")],
    ids=["directories", "brackets", "ranges"],
)
def test_expensive_pattern_fails_task(pattern: str, reason: str) -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit()
    second = submit(world, f"t{first}:{pattern}", indexes=[0]).first_task_id
    run_with_outputs(world, first, "a")
    assert reason in describe_reason(world.task(second).reason)


def test_total_pattern_length_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first two patterns have nine characters together, so the third exceeds the limit."""
    monkeypatch.setattr(upstream_files, "MAX_SEARCHED_CHARS", 10)
    world = SchedulerWorld(["n1"])
    first = world.submit()
    tasks = [submit(world, f"t{first}:{pattern}").first_task_id for pattern in ("mod*", "mode*", "m*")]
    run_with_outputs(world, first, "model")
    assert [world.task(task_id).state for task_id in tasks] == [
        TaskState.PENDING,
        TaskState.PENDING,
        TaskState.FAILED,
    ]
