"""The scrollable text buffer of ``status --watch``."""

import pytest

from raftctl.views.pager import MAX_LINE_CHARS, MAX_LINES, Pager


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        pytest.param("", [], id="empty"),
        pytest.param("a\r\n\nb", ["a", "", "b"], id="line-endings"),
        pytest.param("10%\r20%\r", ["20%"], id="carriage-return-overwrites"),
        pytest.param("\x1b[31mred\x1b[0m\x1b[2J", ["red\\x1b[2J"], id="escape-sequences"),
        pytest.param("  wraps only at spaces", ["  wraps", "only at", "spaces"], id="word-wrap"),
        pytest.param("漢" * 6, ["漢" * 5, "漢"], id="wide-characters"),
    ],
)
def test_rows_do_not_depend_on_chunk_boundaries(text: str, rows: list[str]) -> None:
    for chunks in ([text], list(text)):
        pager = Pager()
        for chunk in chunks:
            pager.write(chunk)
        actual_rows, scroll_note = pager.render(width=10, height=5)
        assert actual_rows == rows
        assert scroll_note == ""


def visible_rows(pager: Pager) -> list[str]:
    """Render two rows, so narrow that each word wraps onto its own."""
    rows, _ = pager.render(width=2, height=2)
    return rows


def test_scrolling_up_pauses_following() -> None:
    pager = Pager(follow=True)
    pager.write("a\nb c d\n")
    assert visible_rows(pager) == ["c", "d"]

    pager.scroll(-1)
    pager.write("e\n")
    assert visible_rows(pager) == ["b", "c"]

    pager.scroll(2)  # back at the bottom, which resumes following
    pager.write("f\n")
    assert visible_rows(pager) == ["e", "f"]


@pytest.mark.parametrize("line", ["x\n", "x" * MAX_LINE_CHARS], ids=["lines", "no newline"])
def test_old_text_is_evicted(line: str) -> None:
    pager = Pager()
    pager.write("first" + line * MAX_LINES)
    [row], _ = pager.render(width=80, height=1)
    assert set(row) == {"x"}
