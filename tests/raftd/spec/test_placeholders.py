"""Parameter sweeps and placeholder expansion."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.spec.arrays import ArrayRange, Value
from raftd.spec.placeholders import MODIFIERS, fill

NAMES = st.text("ab{}$.*\\", max_size=3)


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
    array = ArrayRange.each({f"p{number}": column for number, column in enumerate(columns)})
    found = [tuple(value.text for value in array.values_at(at)) for at in range(array.size)]
    assert found == list(product(*columns))
