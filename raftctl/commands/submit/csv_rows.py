"""The columns of an ``--each-row`` table.

A table as people save it yields the values that they meant. Where it has two plausible meanings, the error names the
line. A table that ``-o csv`` wrote is exact.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from raftctl import views
from raftctl.base.csv_cells import is_quoted, parse_cell, quote, unquote
from raftctl.cli.input_files import InputTooLarge, decode_input, name_input, read_input
from raftctl.cli.options import GlobalOptions
from raftctl.client.options.placeholders import find_placeholders
from raftctl.client.options.value_checks import MAX_VALUES_BYTES, VALUES_LIMIT
from raftctl.commands.submit.csv_syntax import Layout, Row, find_layout
from raftctl.commands.submit.value_files import COLOUR, COMMENT, NoValues, report_skipped
from raftctl.errors import UsageError
from raftd.base.text_files import SAVE_AS_UTF8, has_invalid_bytes
from raftd.spec.limits import MAX_KIND_CHARS
from raftd.spec.placeholders import MODIFIERS

_MAX_FILE_BYTES = 64 * 1024 * 1024

_MAX_STORED_COLUMNS = 16
"""Tasks store their whole row for listings. In wider tables, they store only the first and referenced columns."""

_MAX_UNUSED_CHARS = 500
"""An unreferenced column is not stored if it has a longer cell."""

_NUMBER = re.compile(r"[-+]?(\d+|\d{1,3}([. \xa0\u202f]\d{3})+)([.,]\d+)?([eE][-+]?\d+)?( ?%)?")
_UNIT = re.compile(
    r"""(?x) [(\[] [^\d(\[] .* [)\]] | -{3,} | [%°].? | min | sec | h
    | [kcmunMG\xb5\u03bc]? ([msglLVAWBMK] | Hz | Pa | bp) (/\w+)?"""
)
"""Matches ``(mm)``, ``kg`` or ``m/s``, and the rule that SQL clients print below a header."""

_TOTAL = re.compile(r"(Grand )?(Totals?|TOTALS?|Sum|SUM):? *")
_SPLIT_HINT = "split it into several files, each with the header, and submit each"


def read_table(
    options: GlobalOptions, path: str, templates: Sequence[str], other_names: tuple[str, ...]
) -> tuple[tuple[str, ...], dict[str, Sequence[str]]]:
    """Return all column names, and the columns to store with the tasks. Unnamed columns are skipped.

    Args:
        templates: the task's strings that may contain placeholders.
        other_names: parameters defined by other options.

    Raises:
        NoValues: the table has no rows.
        UsageError: it is too large, malformed or ambiguous, or the command uses none of its columns.
    """
    source = name_input(path)
    try:
        text = decode_input(read_input(path, options.explicit_timeout_s, max_bytes=_MAX_FILE_BYTES), source)
    except InputTooLarge as error:
        raise UsageError(f"{error.message}, the limit for a table", _SPLIT_HINT) from None
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise UsageError(f"{source}, line {line} contains a NUL byte", "save the file as CSV in UTF-8")
    braced = set(re.findall(r"(?<!\$)\{([^{}]*)\}", " ".join(templates)))
    wanted = {text.removesuffix(modifier) for text in braced for modifier in MODIFIERS} - set(other_names)
    layout = find_layout(text, lambda row: _count_used(row, wanted))
    if layout is None:
        raise NoValues(f"{source} is empty")
    header = _parse_header(layout.header, wanted)
    names = tuple(name for name in header if name is not None)
    placeholders = find_placeholders(templates, (*names, *other_names))
    table = _Table(source, layout, header, {name for name, _ in placeholders.values() if name in names})
    table.validate_header(wanted, other_names)
    skipped = [row.line for row in layout.titles]
    columns = table.read_columns(skipped)
    report_skipped(options, source, skipped)
    return names, columns


def _count_used(row: Row, wanted: set[str]) -> int:
    """Return how many of a row's cells name a `wanted` column. Our own header always counts."""
    names = wanted.intersection(_parse_header(row, wanted))
    return sum(not name.isdecimal() for name in names) + len(_builtin_columns(row))


def _builtin_columns(header: Row) -> tuple[str, ...]:
    """Return the fixed columns of a header that ``-o csv`` wrote, or nothing for any other."""
    names = tuple(map(unquote, header.cells))
    if names[:3] == views.data.CSV_COLUMNS[:3]:
        return views.data.CSV_COLUMNS
    fixed = (names[0], *names[names.index("state") :]) if "state" in names else ()  # including any metrics
    return fixed if fixed[:3] == views.data.RESULT_COLUMNS else ()


def _parse_header(row: Row, wanted: set[str]) -> list[str | None]:
    """Return each column's name, or None for columns to skip.

    In ``task list -o csv`` output, ``name`` is the task name, while ``{name}`` and ``{}`` are array parameters.

    Args:
        wanted: the names in the command's braces. A column that differs from one only in case takes its name.
    """
    if _builtin_columns(row):
        cells = list(map(parse_cell, row.cells))
    else:
        cells = [unquote(cell).strip() for cell in row.cells]
        if row.is_commented and cells[0] not in wanted:  # as in VCF files, and from numpy.savetxt
            cells[0] = cells[0].lstrip("# ")
        spellings = {name.casefold(): name for name in sorted(wanted.difference(cells))}
        cells = [cell if cell in wanted else spellings.get(cell.casefold(), cell) for cell in cells]
    braced = {cell: cell[1:-1] for cell in cells if cell.startswith("{") and cell.endswith("}")}
    return [braced.get(cell, cell) if cell and f"{{{cell}}}" not in braced else None for cell in cells]


@dataclass
class _Table:
    """A table whose rows have yet to be read.

    Attributes:
        header: see `_parse_header`.
        used: the columns that the command refers to.
    """

    source: str
    layout: Layout
    header: list[str | None]
    used: set[str]

    def __post_init__(self) -> None:
        self._builtin = _builtin_columns(self.layout.header)
        self._names = [name for name in self.header if name is not None]

    def validate_header(self, wanted: set[str], other_names: tuple[str, ...]) -> None:
        """Raise unless the header defines the command's columns, and only titles and comments precede it."""
        header = self.layout.header
        if any(map(has_invalid_bytes, self._names)) and not all(map(str.isascii, wanted)):
            raise self._error(header, "the header is not UTF-8 text", SAVE_AS_UTF8)
        # With only GNU parallel-style placeholders such as {1}, a first row that starts with 1 is not a header.
        if all(map(str.isdecimal, self.used)):
            if self._builtin and next(self.layout.rows, None) is None:  # only tasks add their parameters
                raise NoValues(f"{self.source} has no rows")
            is_unsplit = len(self._names) == 1 and re.search(r"[\s|]", self._names[0])
            raise UsageError(
                f"the command uses no column of {self.source}; "
                f"its header (line {header.line}) has {', '.join(map(repr, self._names))[:500]}",
                "separate the columns with commas, tabs or semicolons"
                if is_unsplit
                else "use {NAME} in the command; add a header row if there is none",
            )
        for name in self._names:
            if (*self._names, *other_names).count(name) > 1:
                raise self._error(header, f"column {name} is repeated or also in --each", "rename one")
        for row in self.layout.titles:
            is_comment = row.is_commented or COMMENT.match(row.cells[0])
            if not is_comment and row.filled_count >= header.filled_count:
                problem = f"this row precedes the header (line {header.line})"
                raise self._error(row, problem, "remove it, or start it with #")

    def read_columns(self, skipped: list[int]) -> dict[str, Sequence[str]]:
        """Return the columns to store. Adds the line numbers of comments to `skipped`."""
        custom = [
            name
            for name in self._names
            if f"{{{name}}}" in self.layout.header.cells or name not in self._builtin
        ]
        unused = [name for name in custom if name.isprintable() and len(name) <= MAX_KIND_CHARS]
        stored = self.used.union(unused if len(custom) <= _MAX_STORED_COLUMNS else unused[:1])
        positions = {name: self.header.index(name) for name in self._names if name in stored}
        cells: dict[str, list[str]] = {name: [] for name in positions}
        lines, size_bytes = [], 0
        for row in self._iter_data_rows(skipped):
            lines.append(row.line)
            for name, position in positions.items():
                cells[name].append(row.cells[position] if position < len(row.cells) else "")
            size_bytes += sum(len(self._parse(cells[name][-1])) + 1 for name in self.used)
            if size_bytes > MAX_VALUES_BYTES:
                raise self._error(row, f"the table is too long: {VALUES_LIMIT}", _SPLIT_HINT)
        if not lines:
            raise NoValues(f"{self.source} has no rows")
        if not self._builtin and _starts_with_units(cells.values()):
            raise UsageError(
                f"{self.source}, line {lines[0]}: this looks like a row of units",
                "'# ' before it to skip it, or double quotes around its cells to run it",
            )
        for name in self.used:
            self._validate_column(name, dict(zip(lines, cells[name], strict=True)))
        return _drop_bulky(
            {name: list(map(self._parse, column)) for name, column in cells.items()}, self.used
        )

    def _parse(self, cell: str) -> str:
        return parse_cell(cell) if self._builtin else unquote(cell.strip())

    def _iter_data_rows(self, skipped: list[int]) -> Iterator[Row]:
        row = None
        for candidate in self.layout.rows:
            if COMMENT.match(candidate.cells[0]):
                skipped.append(candidate.line)
            else:
                self._validate_row(row := candidate)
                yield row
        if row and _TOTAL.fullmatch(row.cells[0]) and row.filled_count < self.layout.header.filled_count:
            raise self._error(
                row, "this looks like a totals row", f"remove it, or write {quote(row.cells[0])}"
            )

    def _validate_row(self, row: Row) -> None:
        width, first = len(self.header), row.cells[0].strip()
        text = self.layout.separator.join(row.cells)
        if '"' in text and not self._builtin:
            self._validate_quotes(row)
        if any(cell.strip() for cell in row.cells[width:]):
            hint = f"double quotes around a value that contains {self.layout.separator!r}; decimals as 0.5"
            raise self._error(row, f"it has {len(row.cells)} cells, but the header has {width}", hint)
        if self._builtin:
            if "state" in self.header and not "".join(row.cells[1:]).strip():
                raise self._error(row, f"the values of {first} are unknown", "remove this row")
        elif first.startswith("#") and not COLOUR.fullmatch(first):
            hint = f"a space after # to skip it, or {quote(first[:60])} to run it"
            raise self._error(row, "this row may be commented out", hint)
        elif width > 1 and text.lstrip("\ufeff") == self.layout.separator.join(self.layout.header.cells):
            raise self._error(row, "the header is repeated", "remove this row")
        elif width > 1 and re.fullmatch(r"\[[A-Za-z]\w*\]", first) and row.filled_count == 1:
            raise self._error(row, f"{first} starts another section", "remove it and the rows below")
        elif len(row.cells) == 1 < width and self._may_be_unsplit(first):
            hint = f"{self.layout.separator!r} between its cells, or double quotes around a single one"
            raise self._error(row, "this row seems to have another separator than the header", hint)

    def _may_be_unsplit(self, cell: str) -> bool:
        """Return whether a row's only cell may be several, which the command would then lack."""
        count = 1 if is_quoted(cell) else len(re.split(r"\s*[,;|]\s*|\s+", cell))
        return count == len(self.header) or (count > 1 and self.used != {self.header[0]})

    def _validate_quotes(self, row: Row) -> None:
        """Raise if a stray quote may have merged rows, or split a value."""
        separator, header = self.layout.separator, self.layout.header
        # In prose, a space follows a comma. A header in quotes shows that a program wrote the file.
        is_spaced = any(cell.startswith(" ") for cell in header.cells)
        pattern = re.escape(separator) + ("" if is_spaced or separator == "\t" else "(?! )")
        lines = re.split(r"[\r\n]+", separator.join(row.cells))
        first, *widths = (len(re.findall(pattern, line)) + 1 for line in lines)
        width = len(self.header)
        spans_rows = width in widths and (first > 1 or width == 1)
        if widths and not is_quoted(header.cells[0]) and (spans_rows or len(row.cells) < width):
            hint = 'a literal " as "" inside quotes; if it is one value, put the column names in quotes too'
            raise self._error(row, "a quote joins this line with the following rows", hint)
        for cell in row.cells:
            if separator != "\t" and cell.lstrip().startswith('"') and cell.count('"') % 2:
                raise self._error(row, "a quote is not closed", 'a literal " as "" inside quotes')

    def _validate_column(self, name: str, cells: dict[int, str]) -> None:
        """Raise for ambiguous values in a column that the command uses. `cells` are keyed by line number."""
        values = {line: cell.strip() for line, cell in cells.items() if cell.strip()}
        numeric = (value for value in values.values() if re.search(r"\d", value))  # not NA or auto
        are_numbers = all(_is_number(value) or is_quoted(value) for value in numeric)
        for line, value in values.items():
            if has_invalid_bytes(value) and not self._builtin:
                raise UsageError(f"{self.source}, line {line}: column {name} is not UTF-8 text", SAVE_AS_UTF8)
            if are_numbers and re.search("[,\xa0\u202f]", value) and _is_number(value):
                digits = re.sub(r"[.\s]", "", value)
                number = digits.replace(",", ".")
                if re.fullmatch(r"[-+]?[1-9]\d{0,2},\d{3}", value):
                    number += f" or {digits.replace(',', '')}"
                raise UsageError(
                    f"{self.source}, line {line}: {value} in column {name} looks like a localized number",
                    f"{number}, or {quote(value)} to keep it",
                )

    def _error(self, row: Row, problem: str, hint: str) -> UsageError:
        return UsageError(f"{self.source}, line {row.line}: {problem}", hint)


def _is_number(cell: str) -> bool:
    """Return whether a cell is an unquoted number in any locale."""
    return _NUMBER.fullmatch(cell.strip()) is not None


def _starts_with_units(columns: Collection[Sequence[str]]) -> bool:
    """Return whether the first row has no number, and a unit above a column of numbers."""
    if any(_is_number(column[0]) for column in columns):
        return False
    return any(
        _UNIT.fullmatch(unit.strip()) and any(cells) and all(map(_is_number, filter(None, cells)))
        for unit, *cells in columns
    )


def _drop_bulky(columns: dict[str, list[str]], used: Collection[str]) -> dict[str, Sequence[str]]:
    """Drop the unused columns that would take a task or the job over its size limit."""
    sizes = {name: len("\n".join(column).encode(errors="replace")) + 1 for name, column in columns.items()}
    free_bytes = MAX_VALUES_BYTES - sum(sizes[name] for name in used)
    kept: dict[str, Sequence[str]] = {}
    for name, column in columns.items():
        if name in used:
            kept[name] = column
        elif sizes[name] <= free_bytes and max(map(len, column)) <= _MAX_UNUSED_CHARS:
            kept[name] = column
            free_bytes -= sizes[name]
    return kept
