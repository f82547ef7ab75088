"""Escaping control characters in human- and machine-readable output."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftctl.base.text import sanitize, to_json
from tests.support.terminal import is_control

ANY_TEXT = st.text(st.characters(exclude_categories=()))  # with halves of surrogate pairs


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("render-tile 42", "render-tile 42"),
        ("Prüfung 検査 👩\u200d🚀", "Prüfung 検査 👩\u200d🚀"),
        ("\x1b[2J\x1b]0;owned\x07", r"\x1b[2J\x1b]0;owned\x07"),
        ("\x9b31m", r"\x9b31m"),
        ("a\r\n\tb", r"a\r\n\tb"),
        ("\u202etxt.exe", r"\u202etxt.exe"),
        ("\udce9", r"\udce9"),
    ],
)
def test_control_characters_are_shown_as_python_writes_them(text: str, shown: str) -> None:
    assert sanitize(text) == shown
    assert sanitize(shown) == shown


@given(ANY_TEXT)
def test_no_control_character_remains(text: str) -> None:
    assert not any(map(is_control, sanitize(text)))


@given(st.dictionaries(ANY_TEXT, ANY_TEXT))
def test_json_contains_no_control_characters_and_reads_back(value: dict[str, str]) -> None:
    for text in (to_json(value), to_json(value, compact=True)):
        assert json.loads(text) == value
        assert not any(map(is_control, text))
