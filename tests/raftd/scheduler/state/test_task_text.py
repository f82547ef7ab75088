"""The arguments and titles of array tasks."""

import pytest
from msgspec.structs import replace

from raftd.scheduler.reads.queries import build_assignment
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.task_text import MAX_TITLE_CHARS, task_args, task_title
from raftd.spec.arrays import ArrayRange
from tests.raftd.scheduler.world import SchedulerWorld, submission


def make_world(array: ArrayRange, spec: TaskSpec) -> SchedulerWorld:
    world = SchedulerWorld(["n1"])
    world.accept(submission("r", spec, array))
    return world


def test_parameters_are_substituted_per_task() -> None:
    spec = TaskSpec("noop", args=("--lr", "{lr}", "{depth}"), outputs=("{lr}.csv",))
    world = make_world(ArrayRange.each({"lr": [0.1, 0.01], "depth": [3, 5]}), spec)
    assert [task_args(world.task(task_id))[1:] for task_id in (1, 2, 3, 4)] == [
        ("0.1", "3"),
        ("0.1", "5"),
        ("0.01", "3"),
        ("0.01", "5"),
    ]

    world.occupy(3)
    assert build_assignment(world.task(3)).outputs == ("0.01.csv",)
    assert build_assignment(world.task(3)).args == ("--lr", "0.01", "3")


@pytest.mark.parametrize(
    ("array", "spec", "title"),
    [
        pytest.param(ArrayRange(7, 7), TaskSpec("noop", name="encode"), "encode[7]", id="name"),
        pytest.param(
            ArrayRange(7, 7), TaskSpec("noop", name="encode {}"), "encode 7", id="name with placeholder"
        ),
        pytest.param(
            ArrayRange(7, 7), TaskSpec("sleep", args=("{}",)), "sleep 7", id="args with placeholder"
        ),
        pytest.param(ArrayRange(7, 7), TaskSpec("sleep", args=("1",)), "sleep 1 [7]", id="constant args"),
        pytest.param(
            ArrayRange.each(["a.png"]),
            TaskSpec("noop", args=("{}",), name="convert"),
            "convert a.png",
            id="unnamed parameter",
        ),
        pytest.param(
            ArrayRange.each({"lr": [0.1], "depth": [3]}),
            TaskSpec("noop", name="train"),
            "train lr=0.1 depth=3",
            id="named parameters",
        ),
        pytest.param(None, TaskSpec("noop", args=("{}",)), "noop {}", id="single task"),
        pytest.param(None, TaskSpec("noop", args=("{}",), name="encode"), "encode", id="named single task"),
        pytest.param(
            None,
            TaskSpec("noop", args=("x" * 1_000,)),
            "noop " + "x" * (MAX_TITLE_CHARS - len("noop ...")) + "...",
            id="truncated",
        ),
    ],
)
def test_title_includes_index_or_parameters(array: ArrayRange | None, spec: TaskSpec, title: str) -> None:
    world = SchedulerWorld(["n1"])
    world.accept(submission("r", spec, array))
    assert task_title(world.task(1)) == title


def test_shell_task_title_omits_kind() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("shell",))
    world.accept(submission("r", TaskSpec("shell", args=("convert", "{}")), ArrayRange.each(["a.png"])))
    assert task_title(world.task(1)) == "convert a.png"


ZIPPED_ARRAY = ArrayRange.each({"a": ["1", "2"], "k": ["x", "y"], "b": ["3", "4"]}, zipped=("a", "b"))
ZIPPED_SPEC = TaskSpec("noop", args=("{a}{b}{k}",))


def test_zipped_parameters_advance_together() -> None:
    world = make_world(ZIPPED_ARRAY, ZIPPED_SPEC)
    args = [task_args(world.task(task_id)) for task_id in (1, 2, 3, 4)]
    assert args == [("13x",), ("13y",), ("24x",), ("24y",)]


def test_zipped_parameters_must_have_equal_lengths() -> None:
    with pytest.raises(ValueError, match="same number"):
        ArrayRange.each({"a": ["1", "2"], "b": ["3"]}, zipped=("a", "b"))


def test_malformed_zipped_array_is_rejected() -> None:
    world = SchedulerWorld(["n1"])
    # The order is a, b, k. b is marked as zipped with its predecessor, so it cannot come first.
    first, second, third = ZIPPED_ARRAY.parameters
    too_long = replace(ZIPPED_ARRAY, last_index=4)
    reordered = replace(ZIPPED_ARRAY, parameters=(second, first, third))
    without_values = replace(ZIPPED_ARRAY, parameters=(first, replace(second, values=()), third))

    for malformed in (too_long, reordered, without_values):
        assert world.expect_rejection(submission("wrong", ZIPPED_SPEC, malformed)) == "invalid_request"
