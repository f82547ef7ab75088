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
    spec = TaskSpec("noop", ("--lr", "{lr}", "{depth}"), outputs=("{lr}.csv",))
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
        (ArrayRange(7, 7), TaskSpec("noop", name="encode"), "encode[7]"),
        (ArrayRange(7, 7), TaskSpec("noop", name="encode {}"), "encode 7"),
        (ArrayRange(7, 7), TaskSpec("sleep", ("{}",)), "sleep 7"),
        (ArrayRange(7, 7), TaskSpec("sleep", ("1",)), "sleep 1 [7]"),
        (ArrayRange.each(["a.png"]), TaskSpec("noop", ("{}",), name="convert"), "convert a.png"),
        (
            ArrayRange.each({"lr": [0.1], "depth": [3]}),
            TaskSpec("noop", name="train"),
            "train lr=0.1 depth=3",
        ),
        (None, TaskSpec("noop", ("{}",)), "noop {}"),
        (None, TaskSpec("noop", ("{}",), name="encode"), "encode"),
        (None, TaskSpec("noop", ("x" * 1_000,)), "noop " + "x" * (MAX_TITLE_CHARS - 8) + "..."),
    ],
)
def test_title_includes_index_or_parameters(array: ArrayRange | None, spec: TaskSpec, title: str) -> None:
    world = SchedulerWorld(["n1"])
    world.accept(submission("r", spec, array))
    assert task_title(world.task(1)) == title


def test_shell_task_title_omits_kind() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("shell",))
    world.accept(submission("r", TaskSpec("shell", ("convert", "{}")), ArrayRange.each(["a.png"])))
    assert task_title(world.task(1)) == "convert a.png"


def test_zipped_parameters_advance_together() -> None:
    array = ArrayRange.each({"a": list("12"), "k": list("xy"), "b": list("34")}, zipped=("a", "b"))
    spec = TaskSpec("noop", ("{a}{b}{k}",))
    world = make_world(array, spec)
    assert [task_args(world.task(number)) for number in (1, 2, 3, 4)] == [
        ("13x",),
        ("13y",),
        ("24x",),
        ("24y",),
    ]

    with pytest.raises(ValueError, match="same number"):
        ArrayRange.each({"a": list("12"), "b": list("3")}, zipped=("a", "b"))

    first, second, third = array.parameters
    for malformed in (
        replace(array, last_index=4),
        replace(array, parameters=(second, first, third)),
        replace(array, parameters=(first, replace(second, values=()), third)),
    ):
        assert world.expect_rejection(submission("wrong", spec, malformed)) == "invalid_request"
