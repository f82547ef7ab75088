"""Parameter sweeps and placeholder expansion."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.spec.arrays import ArrayRange, Value
from raftd.spec.placeholders import MODIFIERS, fill

NAMES = st.text("ab{}$.*\\", max_size=3)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{}", "a b.png"),
        ("small/{}", "small/a b.png"),
        ("--lr={lr}", "--lr={}"),  # values are not expanded recursively
        ("{lr}{}{lr}", "{}a b.png{}"),
        ("{print $1}", "{print $1}"),
        ("${lr} ${lr/} ${}", "${lr} ${lr/} $a b.png"),
        ("${HOME} {0} {depth} { } {{", "${HOME} {0} {depth} { } {{"),
    ],
)
def test_only_known_placeholders_are_expanded(text: str, expected: str) -> None:
    assert fill(text, index=3, values=(Value(name="", text="a b.png"), Value("lr", "{}"))) == expected


@pytest.mark.parametrize(
    ("path", "without_extension", "basename", "dirname", "stem"),
    [
        ("in/a b.tar.gz", "in/a b.tar", "a b.tar.gz", "in", "a b.tar"),
        ("a.b/c", "a.b/c", "c", "a.b", "c"),
        (".bashrc", "", ".bashrc", ".", ""),
        ("a.b/c/", "a.b/c/", "", "a.b", ""),
        ("a//b.", "a//b", "b.", "a", "b"),
        ("//a", "//a", "a", "/", "a"),
        ("/", "/", "", "/", ""),
        ("..", ".", "..", ".", "."),
        ("{/}.x", "{/}", "}.x", "{", "}"),
    ],
)
def test_path_modifiers_match_gnu_parallel(
    path: str, without_extension: str, basename: str, dirname: str, stem: str
) -> None:
    expected = f"{without_extension}|{basename}|{dirname}|{stem}"
    assert fill("{.}|{/}|{//}|{/.}", index=0, values=[Value(name="", text=path)]) == expected
    assert fill("{f.}|{f/}|{f//}|{f/.}", index=0, values=[Value("f", path)]) == expected


@given(st.text("ab{}$.*\\ "), st.dictionaries(NAMES, st.text(max_size=5)))
def test_text_without_placeholders_is_unchanged(text: str, values: dict[str, str]) -> None:
    parameters = tuple(Value(name, value) for name, value in values.items())
    placeholders = ["{" + name + modifier + "}" for name, modifier in product(["", *values], MODIFIERS)]
    if not any(placeholder in text for placeholder in placeholders):
        assert fill(text, index=1, values=parameters) == text


@given(st.lists(st.lists(st.text(max_size=3), min_size=1, max_size=4), min_size=1, max_size=3))
def test_sweep_is_ordered_cartesian_product(columns: list[list[str]]) -> None:
    array = ArrayRange.each({f"p{number}": column for number, column in enumerate(columns)})
    combinations = list(product(*columns))

    assert array.size == len(combinations)
    for index, combination in enumerate(combinations):
        assert tuple(value.text for value in array.values_at(index)) == combination
