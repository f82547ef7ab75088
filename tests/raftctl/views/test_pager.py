"""The scrollable text buffer of ``status --watch``."""

import pytest

from raftctl.views.pager import MAX_LINE_CHARS, MAX_LINES, Pager


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ("", []),
        ("a\r\n\nb", ["a", "", "b"]),
        ("10%\r20%\r", ["20%"]),
        ("\x1b[31mred\x1b[0m\x1b[2J", ["red\\x1b[2J"]),
        ("  wraps only at spaces", ["  wraps", "only at", "spaces"]),
        ("漢" * 6, ["漢" * 5, "漢"]),
    ],
)
def test_rows_do_not_depend_on_chunk_boundaries(text: str, rows: list[str]) -> None:
    for chunks in ([text], list(text)):
        pager = Pager()
        for chunk in chunks:
            pager.write(chunk)
        assert pager.render(10, 5) == (rows, "")


def test_scrolling_up_pauses_following() -> None:
    pager = Pager(follow=True)
    pager.write("a\nb c d\n")
    assert pager.render(2, 2)[0] == ["c", "d"]

    pager.scroll(-1)
    pager.write("e\n")
    assert pager.render(2, 2)[0] == ["b", "c"]

    pager.scroll(2)
    pager.write("f\n")
    assert pager.render(2, 2)[0] == ["e", "f"]


@pytest.mark.parametrize("line", ["x\n", "x" * MAX_LINE_CHARS], ids=["lines", "no newline"])
def test_old_text_is_evicted(line: str) -> None:
    pager = Pager()
    pager.write("first" + line * MAX_LINES)
    [row], _ = pager.render(80, 1)
    assert set(row) == {"x"}
