"""A table is truncated only if it does not fit."""

from __future__ import annotations

import io

from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len
from rich.text import Text

from raftctl.views import style

TEXTS = st.text("ab 界\x1b\n", max_size=20)


def lines(rows: list[tuple[str, str]], width: int) -> list[str]:
    table = style.make_table("T", "ID", "TASK", ">N")
    for ident, task in rows:
        table.add_row(ident, Text(task), "end")
    file = io.StringIO()
    style.SafeConsole(file=file, width=width).print(table)
    return file.getvalue().splitlines()


@given(st.lists(st.tuples(st.text("t1", max_size=8), TEXTS), min_size=1, max_size=4), st.integers(-3, 3))
def test_only_the_long_column_gives_way(rows: list[tuple[str, str]], more: int) -> None:
    rows = [*rows, ("t1", "a long name of a task")]
    whole = lines(rows, 1_000)
    shown = lines(rows, max(map(cell_len, whole)) + more)
    assert (shown == whole) == (more >= 0)
    assert all(line.endswith("end") for line in shown[3:])
