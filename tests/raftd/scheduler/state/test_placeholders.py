"""Tests for parameter sweeps and how their tasks are displayed."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftd.scheduler.reads.queries import build_assignment
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.placeholders import MAX_TITLE_CHARS, MODIFIERS, fill, task_args, task_title
from raftd.spec.arrays import ArraySpec, Value
from tests.raftd.scheduler.world import SchedulerWorld, submission

NAMES = st.text("ab{}$.*\\", max_size=3)


def world_with_array(array: ArraySpec, spec: TaskSpec) -> SchedulerWorld:
    world = SchedulerWorld(["n1"])
    world.accept(submission("r", spec, array))
    return world


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ("{}", "a b.png"),
        ("small/{}", "small/a b.png"),
        ("--lr={lr}", "--lr={}"),  # the braces in a value stay
        ("{lr}{}{lr}", "{}a b.png{}"),
        ("{print $1}", "{print $1}"),
        ("${lr} ${lr/} ${}", "${lr} ${lr/} $a b.png"),
        ("${HOME} {0} {depth} { } {{", "${HOME} {0} {depth} { } {{"),
    ],
)
def test_only_the_names_in_braces_are_replaced(text: str, filled: str) -> None:
    assert fill(text, 3, (Value("", "a b.png"), Value("lr", "{}"))) == filled


@pytest.mark.parametrize(
    ("value", "parts"),
    [
        ("in/a b.tar.gz", "in/a b.tar|a b.tar.gz|in|a b.tar"),
        ("a.b/c", "a.b/c|c|a.b|c"),
        (".bashrc", "|.bashrc|.|"),
        ("a.b/c/", "a.b/c/||a.b|"),
        ("a//b.", "a//b|b.|a|b"),
        ("//a", "//a|a|/|a"),
        ("/", "/||/|"),
        ("..", ".|..|.|."),
        ("{/}.x", "{/}|}.x|{|}"),
    ],
)
def test_the_parts_of_a_value_are_those_of_gnu_parallel(value: str, parts: str) -> None:
    assert fill("{.}|{/}|{//}|{/.}", 0, [Value("", value)]) == parts
    assert fill("{f.}|{f/}|{f//}|{f/.}", 0, [Value("f", value)]) == parts


def test_a_variable_of_the_shell_is_not_replaced() -> None:
    assert fill("{n} ${n}", 0, [Value("n", "7")]) == "7 ${n}"


@given(st.text("ab{}$.*\\ "), st.dictionaries(NAMES, st.text(max_size=5)))
def test_text_without_the_names_never_changes(text: str, values: dict[str, str]) -> None:
    wanted = tuple(Value(name, value) for name, value in values.items())
    if not any(f"{{{name}{part}}}" in text for name in {"", *values} for part in MODIFIERS):
        assert fill(text, 1, wanted) == text


@given(st.lists(st.lists(st.text(max_size=3), min_size=1, max_size=4), min_size=1, max_size=3))
def test_an_array_has_every_combination_once_and_in_order(columns: list[list[str]]) -> None:
    array = ArraySpec.each({f"p{number}": column for number, column in enumerate(columns)})
    found = [tuple(value.text for value in array.values_at(at)) for at in range(array.size)]
    assert found == list(product(*columns))


def test_each_task_gets_its_values() -> None:
    spec = TaskSpec("noop", ("--lr", "{lr}", "{depth}"), outputs=("{lr}.csv",))
    world = world_with_array(ArraySpec.each({"lr": [0.1, 0.01], "depth": [3, 5]}), spec)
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
        (ArraySpec(7, 7), TaskSpec("noop", name="encode"), "encode[7]"),
        (ArraySpec(7, 7), TaskSpec("noop", name="encode {}"), "encode 7"),
        (ArraySpec(7, 7), TaskSpec("sleep", ("{}",)), "sleep 7"),
        (ArraySpec(7, 7), TaskSpec("sleep", ("1",)), "sleep 1 [7]"),
        (ArraySpec.each(["a.png"]), TaskSpec("noop", ("{}",), name="convert"), "convert a.png"),
        (ArraySpec.each({"lr": [0.1], "depth": [3]}), TaskSpec("noop", name="train"), "train lr=0.1 depth=3"),
        (None, TaskSpec("noop", ("{}",)), "noop {}"),
        (None, TaskSpec("noop", ("{}",), name="encode"), "encode"),
        (None, TaskSpec("noop", ("x" * 1_000,)), "noop " + "x" * (MAX_TITLE_CHARS - 8) + "..."),
    ],
)
def test_a_task_is_shown_with_its_index_or_values(
    array: ArraySpec | None, spec: TaskSpec, title: str
) -> None:
    world = SchedulerWorld(["n1"])
    world.accept(submission("r", spec, array))
    assert task_title(world.task(1)) == title


def test_a_program_is_shown_without_its_kind() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("shell",))
    world.accept(submission("r", TaskSpec("shell", ("convert", "{}")), ArraySpec.each(["a.png"])))
    assert task_title(world.task(1)) == "convert a.png"


def test_zipped_values_are_rows() -> None:
    array = ArraySpec.each({"a": list("12"), "k": list("xy"), "b": list("34")}, zipped=("a", "b"))
    spec = TaskSpec("noop", ("{a}{b}{k}",))
    whole = world_with_array(array, spec)
    assert [task_args(whole.task(number)) for number in (1, 2, 3, 4)] == [
        ("13x",),
        ("13y",),
        ("24x",),
        ("24y",),
    ]
    with pytest.raises(ValueError, match="same number"):
        ArraySpec.each({"a": list("12"), "b": list("3")}, zipped=("a", "b"))
    first, second, third = array.parameters
    for wrong in (
        replace(array, last_index=4),
        replace(array, parameters=(second, first, third)),
        replace(array, parameters=(first, replace(second, values=()), third)),
    ):
        assert whole.expect_rejection(submission("wrong", spec, wrong)) == "invalid_request"
