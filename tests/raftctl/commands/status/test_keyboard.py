"""Decoding of terminal input.

Pasted text and terminal reports must not trigger actions. Not every terminal brackets a paste, so a read with more than
two distinct characters also counts as one. `flush` signals a pause in the input.
"""

import pytest

from raftctl.commands.status.keyboard import KeyDecoder


@pytest.mark.parametrize(
    ("data", "keys"),
    [
        pytest.param(b"\x1b[A\x1bOB\x1b[6~s", ["Up", "Down", "PgDn", "s"], id="navigation-keys"),
        pytest.param(b"\x1b\x1b[B", ["Esc", "Down"], id="escape-then-arrow"),
        pytest.param(b"\x1b[?2004;1$y", [], id="mode-report"),
        pytest.param(b"\x1b[?62;4c", [], id="device-attributes"),
        pytest.param(b"\x1b[[A\x1bOy\x1by", [], id="f1-keypad-9-alt-y"),
        pytest.param(b"\x1b]11;rgb:c/c/c\x07\x1bPy\x1b\\", [], id="control-strings"),
        pytest.param(b"\x1b[200~y\x1b[201~", [], id="bracketed-paste"),
        pytest.param(b"\x1b[200~lucky\n\x1b[B\x1b]\x1b[201~q", ["q"], id="escapes-inside-paste"),
    ],
)
def test_keys_do_not_depend_on_read_boundaries(data: bytes, keys: list[str]) -> None:
    for size in range(1, len(data) + 1):
        decoder = KeyDecoder()
        decoded: list[str] = []
        for start in range(0, len(data), size):
            decoded += decoder.feed(data[start : start + size])
        assert decoded == keys


@pytest.mark.parametrize(
    ("data", "keys"),
    [(b"\x1b[Bls", ["Down", "l", "s"]), (b"q\n", ["q", "Enter"]), (b"sssq", ["s", "s", "s", "q"])],
)
def test_fast_typing_is_not_a_paste(data: bytes, keys: list[str]) -> None:
    assert KeyDecoder().feed(data) == keys


@pytest.mark.parametrize("text", [b"lucky", b"yes", b"ky\n", "yé".encode()])
def test_unbracketed_paste_is_ignored(text: bytes) -> None:
    assert KeyDecoder().feed(text) == []


@pytest.mark.parametrize(
    ("before", "after", "keys"),
    [
        pytest.param(b"\x1b", b"q", ["Esc", "q"], id="escape-then-letter"),
        pytest.param(b"\x1b", b"[B", ["Esc", "Down"], id="split-arrow"),
        pytest.param(b"\x1b[1$", b"y", [], id="split-mode-report"),
        pytest.param(b"\x1b[200~", b"y", [], id="split-paste"),
        pytest.param(b"\x1b]", b"q", ["q"], id="alt-bracket-does-not-swallow-keys"),
    ],
)
def test_escape_sequence_split_by_input_pause(before: bytes, after: bytes, keys: list[str]) -> None:
    decoder = KeyDecoder()
    assert decoder.feed(before) + decoder.flush() + decoder.feed(after) == keys
