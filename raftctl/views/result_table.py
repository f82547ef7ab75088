"""A job's results as a table: each task's parameters, state, upload version and metrics. It needs only the records."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from raftctl.base.text import RawJson, natural_key, to_json
from raftctl.client.models import Task, TaskState
from raftctl.views.data import RESULT_COLUMNS, dump_value_cells
from raftd.base.digests import digest_of
from raftd.spec.file_names import PROJECT, is_upload

MAX_METRICS = 200
"""The most metric columns that a table shows."""

_VERSION_CHARS = 8


class Metric(NamedTuple):
    """A value from a task's last line, as a cell and as JSON. Numbers keep their spelling in both."""

    text: str
    json: RawJson


class ResultTable(NamedTuple):
    """The rows of some tasks, and the names of their columns.

    Attributes:
        rows: the cells by task id and column, including ``task_id`` and ``state``. A missing value has no cell.
        parameters: the columns of the sweep's parameters.
        version: the column for the version of the uploads; empty if all tasks have the same.
        metrics: the column of each key, in order of appearance by task id. There may be more than `MAX_METRICS`.
    """

    rows: dict[str, dict[str, str]]
    parameters: list[str]
    version: str
    metrics: dict[str, str]

    @property
    def extra_columns(self) -> list[str]:
        """The columns to show after the fixed ones."""
        return [*filter(None, [self.version]), *list(self.metrics.values())[:MAX_METRICS]]


def read_last_line(task: Task) -> str | None:
    """Return the last non-blank line of a successful program's stdout, or None if the record lacks its start."""
    if task.kind != "shell" or task.state is not TaskState.SUCCEEDED or task.result is None:
        return ""
    *earlier, line = re.split(rb"[\r\n]", (task.result.inline or b"").rstrip())  # a progress bar ends with \r
    return None if task.stdout_tail and not earlier else line.decode("utf-8-sig", "replace")


def parse_metrics(task: Task) -> dict[str, Metric]:
    """Return the members of the JSON object on the last line of a task's stdout, if there is one.

    ``NaN`` and ``Infinity``, which Python prints but JSON lacks, become strings.
    """
    line = read_last_line(task) or ""
    if not line.lstrip().startswith("{"):
        return {}
    try:
        members = json.loads(line, parse_int=RawJson, parse_float=RawJson, parse_constant=str)
        return {_escape_surrogates(key): _to_metric(value) for key, value in members.items()}
    except (ValueError, RecursionError):
        return {}


def _to_metric(value: object) -> Metric:
    encoded = to_json(value)
    text = "" if value is None else _escape_surrogates(value) if isinstance(value, str) else encoded
    return Metric(text, RawJson(encoded))


def _escape_surrogates(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def build_table(tasks: Sequence[Task]) -> ResultTable:
    """Return the tasks' table. A key that matches another column gets the column ``result.KEY``."""
    rows = {task.task_id: _parameter_cells(task) for task in tasks}
    parameters = list(dict.fromkeys(column for row in rows.values() for column in row))
    metrics = {task.task_id: parse_metrics(task) for task in tasks}
    versions = find_versions(tasks)
    taken = {"", *RESULT_COLUMNS, *parameters}
    version = _claim_column("version", "upload.", taken) if versions else ""
    keys = dict.fromkeys(key for task_id in sorted(metrics, key=natural_key) for key in metrics[task_id])
    columns = {key: _claim_column(key, "result.", taken) for key in keys}
    for task in tasks:
        row = rows[task.task_id]
        row |= {"task_id": task.task_id, "state": str(task.state)}
        row |= {columns[key]: metric.text for key, metric in metrics[task.task_id].items()}
        if task.task_id in versions:
            row[version] = versions[task.task_id]
    return ResultTable(rows, parameters, version, columns)


def _parameter_cells(task: Task) -> dict[str, str]:
    index = {} if task.array_index is None else {"{}": str(task.array_index)}
    return dump_value_cells(task, RESULT_COLUMNS) or index


def _claim_column(name: str, prefix: str, taken: set[str]) -> str:
    while name in taken:
        name = prefix + name
    taken.add(name)
    return name


def find_versions(tasks: Sequence[Task]) -> dict[str, str]:
    """Return a short digest by task id, for the tasks with an upload of which another task has another version."""
    first_digests: dict[str, str] = {}
    mixed = {
        name
        for task in tasks
        for name, digest in task.files.items()
        if first_digests.setdefault(name, digest) != digest and (name == PROJECT or is_upload(name))
    }
    versions = {}
    for task in tasks:
        if digests := [digest for name, digest in sorted(task.files.items()) if name in mixed]:
            # A single digest is the one that `task info` shows.
            digest = digests[0] if len(digests) == 1 else digest_of("".join(digests).encode())
            versions[task.task_id] = digest[:_VERSION_CHARS]
    return versions


def parse_number(cell: str) -> float | None:
    """Return a cell's number, which may be NaN or infinite, or None. Integers are exact."""
    for parse in (int, float):
        with suppress(ValueError):
            return parse(cell)
    return None


def sort_rows(rows: Iterable[Mapping[str, str]], column: str, *, descending: bool = False) -> list[str]:
    """Return the rows' task ids: numbers first, then text, then NaN and missing values. Ties keep their order."""
    numbers: dict[str, float] = {}
    texts: dict[str, list[str]] = {}
    missing = []
    for row in rows:
        task_id, cell = row["task_id"], row.get(column, "")
        number = parse_number(cell)
        if not cell or number != number:  # `math.isnan` overflows for a large integer
            missing.append(task_id)
        elif number is None:  # padding puts t9 before t10
            texts[task_id] = [
                part.zfill(20) if part.isdecimal() else part for part in re.split(r"(\d+)", cell)
            ]
        else:
            numbers[task_id] = number
    return [
        *sorted(numbers, key=numbers.__getitem__, reverse=descending),
        *sorted(texts, key=texts.__getitem__, reverse=descending),
        *missing,
    ]
