"""Fits a result table to a terminal. Columns that do not fit continue below, so that no number is cut off."""

from rich.cells import cell_len, set_cell_size

from raftctl.base.text import sanitize
from raftctl.views.result_table import ResultTable
from raftd.spec.file_names import from_utf8

_GAP = "  "
_MIN_CELL_WIDTH = 24  # the longest repr of a float


def format_results(table: ResultTable, width: int) -> str:
    """Format a table as blocks of up to `width` columns, each of which starts with the task ids."""
    ids = _format_column(table, "task_id", width)
    cell_width = max(width - len(ids[0] + _GAP), _MIN_CELL_WIDTH)
    blocks = [ids]
    for name in (*table.parameters, "state", *table.extra_columns):
        cells = _format_column(table, name, cell_width)
        if blocks[-1] is not ids and cell_len(blocks[-1][0] + _GAP + cells[0]) > width:
            blocks.append(ids)
        blocks[-1] = [line + _GAP + cell for line, cell in zip(blocks[-1], cells, strict=True)]
    return "\n\n".join("\n".join(map(str.rstrip, lines)) for lines in blocks)


def _format_column(table: ResultTable, name: str, max_width: int) -> list[str]:
    """Return a column's header and cells, escaped and of equal width."""
    cells = [
        sanitize(from_utf8(cell)) for cell in (name, *(row.get(name, "") for row in table.rows.values()))
    ]
    width = min(max(map(cell_len, cells)), max_width)
    return [
        set_cell_size(cell, width) if cell_len(cell) <= width else set_cell_size(cell, width - 3) + "..."
        for cell in cells
    ]
