"""CSV and TSV parsing for ``--each-row``."""

import csv
import io
import re
from collections.abc import Sequence

from raftctl import views
from raftctl.base.text import pluralize
from raftctl.cli.input_files import read_input
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import notify
from raftctl.client.options.placeholders import find_placeholders
from raftctl.errors import UsageError
from raftd.spec.limits import MAX_KIND_CHARS

_MAX_STORED_COLUMNS = 16
"""Tasks store their whole row for listings. In wider tables, they store only the first and referenced columns."""


def read_table(
    options: GlobalOptions, path: str, templates: Sequence[str], other_names: tuple[str, ...]
) -> tuple[tuple[str, ...], dict[str, Sequence[str]]]:
    """Return all column names, and the columns to store with the tasks. Unnamed columns are skipped.

    Args:
        templates: the task's strings that may contain placeholders.
        other_names: parameters defined by other options.

    Raises:
        UsageError: the file is malformed, or a referenced column or cell is missing.
    """
    source = "standard input" if path == "-" else path
    text = read_input(path, options.explicit_timeout_s).decode("utf-8-sig", "surrogateescape")
    rows = _parse_rows(text, source)
    if not rows:
        raise UsageError(f"--each-row: {source} is empty")
    header_line = min(rows)
    header = _parse_header([cell.strip() for cell in rows.pop(header_line)])
    names = tuple(name for name in header if name is not None)
    placeholders = find_placeholders(templates, (*names, *other_names))
    used_names = {name for name, _ in placeholders.values() if name in names}
    # With only GNU parallel-style placeholders such as {1}, a first row that starts with 1 is not a header.
    if all(map(str.isdecimal, used_names)):
        raise UsageError(
            f"the command uses no column of {source}; "
            f"its header (line {header_line}) has {', '.join(map(repr, names))}",
            "add a header row, and use {NAME} in the command",
        )
    if duplicates := [name for name in names if (*names, *other_names).count(name) > 1]:
        raise UsageError(
            f"{source}, line {header_line}: column {duplicates[0]} is repeated or also in --each"
        )
    if not rows:
        raise UsageError(f"{source} has no rows after its header")
    for lineno, cells in rows.items():
        if len(cells) != len(header):
            cell_count = pluralize(len(cells), "cell")
            raise UsageError(f"{source}, line {lineno} has {cell_count}, but the header has {len(header)}")
        if empty := [
            name for name, cell in zip(header, cells, strict=True) if name in used_names and not cell
        ]:
            raise UsageError(f"{source}, line {lineno}: column {empty[0]} is empty")
    _warn_verbatim(options, source, rows, [header.index(name) for name in used_names])
    valid = [name for name in names if name.isprintable() and len(name) <= MAX_KIND_CHARS]
    # The first column labels the task. In `task list -o csv` output, use the first one after the built-in columns.
    builtin = views.data.CSV_COLUMNS
    custom = header[len(builtin) :] if header[:3] == list(builtin[:3]) else header
    label_column = [name for name in valid if name in custom][:1]
    stored = used_names.union(valid if len(names) <= _MAX_STORED_COLUMNS else label_column)
    positions = {name: header.index(name) for name in names if name in stored}
    return names, {name: [cells[column] for cells in rows.values()] for name, column in positions.items()}


def _warn_verbatim(
    options: GlobalOptions, source: str, rows: dict[int, list[str]], columns: list[int]
) -> None:
    """Warn about the first row that resembles a comment, and the first padded cell in `columns`."""
    if comments := [lineno for lineno, row in rows.items() if row[0].startswith("#")]:
        notify(options, f"note: {source}, line {comments[0]} starts with # but is a row, not a comment")
    if padded := [lineno for lineno, row in rows.items() for i in columns if row[i] != row[i].strip()]:
        notify(options, f"note: {source}, line {padded[0]}: whitespace around a value is kept")


def _parse_header(header: Sequence[str]) -> list[str | None]:
    """Return each column's name, or None for columns to skip.

    In ``task list -o csv`` output, ``name`` is the task name, while ``{name}`` and ``{}`` are array parameters.
    """
    braced = {cell: cell[1:-1] for cell in header if cell.startswith("{") and cell.endswith("}")}
    return [braced.get(cell, cell) if cell and f"{{{cell}}}" not in braced else None for cell in header]


def _detect_delimiter(text: str) -> str:
    """Guess the delimiter. European spreadsheets use semicolons and leave commas unquoted."""
    header, *rows = re.findall(r"[^\r\n]+", re.sub(r'"[^"]*"', "x", text)) or [""]
    candidates = [char for char in "\t;," if char in header]
    return max(candidates, key=lambda char: sum(char in row for row in rows), default=",")


def _parse_rows(text: str, source: str) -> dict[int, list[str]]:
    """Return the non-blank rows, keyed by starting line number."""
    if directive := re.match(r'(?i)"?sep=([^"\r\n ])"?\1*(?=[\r\n])', text):  # Excel's sep= line
        text = text[directive.end() :]
    delimiter = directive[1] if directive else _detect_delimiter(text)
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True
    )
    rows, lineno = {}, 1
    try:
        for cells in reader:
            if any("\0" in cell for cell in cells):
                raise UsageError(f"{source}, line {lineno} contains a NUL byte", "save the file as UTF-8")
            if any(cells):
                rows[lineno] = cells
            lineno = reader.line_num + 1
    except csv.Error as error:
        raise UsageError(f"{source}, line {lineno}: {error}", 'escape " as "" inside quotes') from None
    return rows
