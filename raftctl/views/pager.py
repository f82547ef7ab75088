"""A bounded, scrollable buffer for untrusted text, such as task output."""

import re
from collections import deque
from collections.abc import Iterator
from itertools import islice

from rich.cells import chop_cells

from raftctl.base.text import sanitize

MAX_LINES = 2_000
MAX_LINE_CHARS = 2_000
"""A longer line counts as several."""

_STYLE_CODE = r"\x1b(?:\[[0-9;]*[mKA]|\[\?25[hl]|\(B)"  # colours, and what progress bars do with the cursor

_Position = tuple[int, int]
"""A line number, which is stable when old lines are evicted, and a row within that wrapped line."""


class Pager:
    """Holds the last `MAX_LINES` lines. Only those near the viewport are escaped and wrapped.

    Args:
        follow: start at the end, and stay there as text arrives. Scrolling to the end has the same effect.

    Attributes:
        status: a note that stays visible, wherever the text is scrolled to.
    """

    def __init__(self, *, follow: bool = False) -> None:
        self.status = ""
        self._lines = deque([""], maxlen=MAX_LINES)  # the last one is unterminated
        self._line_count = 1  # including evicted lines
        self._top: _Position | None = None if follow else (0, 0)
        self._width, self._height = 80, 1  # of the last render

    def write(self, text: str) -> None:
        """Append text, which may end mid-line. A carriage return restarts the line, as progress bars expect."""
        self._line_count -= 1
        for line in (self._lines.pop() + text).split("\n"):
            line_start = line.rstrip("\r").rfind("\r") + 1
            for start in range(line_start, max(len(line), 1), MAX_LINE_CHARS):
                self._lines.append(line[start : start + MAX_LINE_CHARS])
                self._line_count += 1

    def write_line(self, text: str) -> None:
        """Append text on a line of its own."""
        self.write(f"\n{text}\n" if self._lines[-1] else f"{text}\n")

    def scroll(self, rows: int) -> None:
        """Scroll down, or up if `rows` is negative."""
        top = self._find_top()
        if rows <= -MAX_LINES:
            top = (0, 0)
        elif rows >= MAX_LINES:
            top = self._find_last_top()
        elif rows < 0:
            top = min(islice(self._walk_up(top), -rows), default=top)
        else:
            top = max((position for position, _ in islice(self._walk_down(top), rows + 1)), default=top)
        self._top = top if top < self._find_last_top() else None

    def render(self, width: int, height: int) -> tuple[list[str], str]:
        """Return the visible rows, and a note: the `status`, and ``lines 1-20 of 75`` if there are more."""
        self._width, self._height = width, height
        rows = dict(islice(self._walk_down(self._find_top()), height))
        note = ""
        if self._find_last_top() > (0, 0):
            note = f"lines {min(rows)[0] + 1}-{max(rows)[0] + 1} of {self._line_numbers.stop}"
        return list(rows.values()), "; ".join(filter(None, (self.status, note)))

    @property
    def _line_numbers(self) -> range:
        end = self._line_count if self._lines[-1] else self._line_count - 1
        return range(self._line_count - len(self._lines), end)

    def _find_top(self) -> _Position:
        last_top = self._find_last_top()
        return min(self._top or last_top, last_top)

    def _find_last_top(self) -> _Position:
        return min(islice(self._walk_up((self._line_numbers.stop, 0)), self._height), default=(0, 0))

    def _walk_down(self, start: _Position) -> Iterator[tuple[_Position, str]]:
        for number in range(max(start[0], self._line_numbers.start), self._line_numbers.stop):
            for row, text in enumerate(self._wrap(number)):
                if (number, row) >= start:
                    yield (number, row), text

    def _walk_up(self, end: _Position) -> Iterator[_Position]:
        for number in reversed(range(self._line_numbers.start, min(end[0] + 1, self._line_numbers.stop))):
            for row in reversed(range(len(self._wrap(number)))):
                if (number, row) < end:
                    yield number, row

    def _wrap(self, number: int) -> list[str]:
        """Escape a line and wrap it, at spaces where possible."""
        line = self._lines[number - self._line_numbers.start]
        line = sanitize(re.sub(_STYLE_CODE, "", line).rstrip("\r ").expandtabs())
        rows = []
        while len(pieces := chop_cells(line, self._width)) > 1:
            words = line[: len(pieces[0]) + 1].rpartition(" ")[0]
            rows.append(words if words.strip() else pieces[0])
            line = line[len(rows[-1]) :].lstrip(" ")
        return [*rows, line]
