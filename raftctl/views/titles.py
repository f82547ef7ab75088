"""Fits task titles into a column without losing the values that tell an array's tasks apart."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import takewhile

from rich.cells import cell_len, set_cell_size

from raftctl.base.text import sanitize
from raftctl.client.models import Task
from raftd.spec.arrays import Value
from raftd.spec.placeholders import format_values

_MIN_TITLE_WIDTH = 5
"""A shorter remainder of a title says nothing, so only the values are shown."""
_SHORT_VALUE_CHARS = 8

Values = Sequence[Value]


def get_values(task: Task) -> Values:
    """Return what identifies a task in its array: its parameter values, or else its index."""
    return task.values or (() if task.array_index is None else (Value("", str(task.array_index)),))


def fit_task_titles(tasks: Sequence[Task], width: int) -> list[str]:
    """Apply `fit_titles` to task records."""
    return fit_titles([task.title for task in tasks], list(map(get_values, tasks)), width)


def truncate_title(task: Task, width: int) -> str:
    """Fit one task's title into `width` columns."""
    return fit_task_titles([task], width)[0]


def fit_titles(titles: Sequence[str], values: Sequence[Values], width: int) -> list[str]:
    """Fit the titles of tasks that are listed together into `width` columns. `values` has each task's values.

    A title that is too long yields to a label, as in ``python tr… lr=0.1 depth=3``. The tasks of a sweep share the most
    explicit form of `_list_labels` that fits.
    """
    fitted = list(map(sanitize, titles))
    for indexes, rows in _group_sweeps(values):
        labels = _choose_labels(rows, width)
        label_width = max(map(cell_len, labels))
        is_ambiguous = len({titles[index] for index in indexes}) < len(set(labels))
        for index, label in zip(indexes, labels, strict=True):
            if is_ambiguous or cell_len(fitted[index]) > width:
                title = fitted[index].removesuffix(f" {sanitize(format_values(values[index]))}")
                fitted[index] = _join(title, label, label_width, width)
    return fitted


def label_tasks(values: Sequence[Values]) -> list[str]:
    """Return the unabridged labels of tasks that are listed together, such as ``lr=0.1 depth=3``."""
    labels = {
        index: format_values(row)
        for indexes, rows in _group_sweeps(values)
        for index, row in zip(indexes, rows, strict=True)
    }
    return [labels[index] for index in range(len(values))]


def _group_sweeps(values: Sequence[Values]) -> Iterator[tuple[list[int], list[Values]]]:
    """Group tasks by their parameter names. Yield each group's indexes and the values that its labels need."""
    groups = defaultdict[tuple[str, ...], list[int]](list)
    for index, row in enumerate(values):
        groups[tuple(value.name for value in row)].append(index)
    for indexes in groups.values():
        yield indexes, _select_values([values[index] for index in indexes])


def _select_values(rows: list[Values]) -> list[Values]:
    """A CSV row is known by its first cell. Add further cells only where that is ambiguous."""

    def count_distinct(positions: list[int]) -> int:
        return len({tuple(row[position].text for position in positions) for row in rows})

    leading = positions = [position for position, value in enumerate(rows[0]) if not value.zipped]
    for position, value in enumerate(rows[0]):
        if value.zipped and count_distinct([*positions, position]) > count_distinct(positions):
            positions = sorted([*positions, position])
    if positions == leading:
        return rows
    return [[Value(row[position].name, row[position].text) for position in positions] for row in rows]


def _choose_labels(rows: list[Values], width: int) -> list[str]:
    """Return the first of `_list_labels` that fits, or else the last."""
    labels: list[str] = []
    for labels in _list_labels(rows):
        if max(map(cell_len, labels)) <= width:
            break
    return labels


def _list_labels(rows: list[Values]) -> Iterator[list[str]]:
    """Yield ever shorter labels: with short names, without shared values, without names, without shared words."""
    yield [sanitize(format_values(row)) for row in rows]
    columns = [column for column in zip(*rows, strict=True) if not column[0].zipped]
    varying = [column for column in columns if len(set(column)) > 1] or columns
    for selected in (columns, varying):
        yield _join_columns([[_abbreviate(value) for value in column] for column in selected])
    texts = [[value.text for value in column] for column in varying]
    yield _join_columns(texts)
    yield _join_columns(list(map(_elide_shared_words, texts)))


def _join_columns(columns: Sequence[Sequence[str]]) -> list[str]:
    return [sanitize(" ".join(cells)) for cells in zip(*columns, strict=True)]


def _abbreviate(value: Value) -> str:
    """Format a value with a short name: ``bs=32`` for ``batch_size``, ``opt=adam`` for ``optimizer``."""
    words = re.findall(r"[^\W_]+", value.name)
    name = "".join(word[0] for word in words) if words[1:] else value.name[: 3 if value.name[5:] else None]
    return f"{name}={value.text}" if name else value.text


def _elide_shared_words(texts: list[str]) -> list[str]:
    """Reduce long values to the part in which they differ: ``…liver…`` for ``data/liver/reads.fq``."""
    if len(set(texts)) == 1 or max(map(len, texts)) <= _SHORT_VALUE_CHARS:
        return texts
    rows = [re.findall(r"[^\W_]+(?:\.\d+)?|.", text) for text in texts]
    start = _count_shared(rows)
    end = _count_shared([words[start:][::-1] for words in rows])
    return ["…" * bool(start) + "".join(words[start : len(words) - end]) + "…" * bool(end) for words in rows]


def _count_shared(rows: list[list[str]]) -> int:
    """Count the leading words that all rows share."""
    return len(list(takewhile(lambda words: len(set(words)) == 1, zip(*rows, strict=False))))


def _join(title: str, label: str, label_width: int, width: int) -> str:
    """Join a title and its label. All titles of a sweep leave room for its longest label, so that they line up."""
    if not label or (title.startswith(f"{label}: ") and cell_len(label) < width):
        return _truncate(title, width)
    title_width = width - label_width - 1
    if title_width < min(_MIN_TITLE_WIDTH, cell_len(title)):
        return elide(label, width)
    return f"{_truncate(title, title_width)} {label}"


def _truncate(text: str, width: int) -> str:
    return text if cell_len(text) <= width else set_cell_size(text, max(width - 1, 0)) + "…"


def elide(text: str, width: int) -> str:
    """Fit text into `width` columns by cutting out its middle, between words where it has any."""
    if cell_len(text) <= width:
        return text
    tail = _take_words(text[::-1], width - 1 - cell_len(_take_words(text, width // 2)))[::-1]
    return f"{_take_words(text, width - 1 - cell_len(tail))}…{tail}"


def _take_words(text: str, width: int) -> str:
    """Return the leading words that fit, with the space after them, or else as much as fits of the first."""
    head = set_cell_size(text, max(width, 0))
    return head[: head.rfind(" ") + 1] or head
