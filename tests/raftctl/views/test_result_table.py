"""Metrics from a task's last line, their columns and their order."""

import json
from dataclasses import replace
from typing import Any

import pytest

from raftctl.base.text import to_json
from raftctl.client import models as m
from raftctl.views.result_table import MAX_METRICS, build_table, parse_metrics, read_last_line, sort_rows
from raftd.spec.file_names import PROJECT, RUNTIME_ENV
from tests.raftctl.views.samples import make_attempt, make_task


def make_program(stdout: bytes, number: int = 1, omitted_bytes: int = 0, **changes: Any) -> m.Task:
    attempt = replace(make_attempt(), exit_status=0, stdout_bytes=len(stdout) + omitted_bytes)
    task = replace(make_task(number, m.TaskState.SUCCEEDED, attempt), kind="shell")
    return replace(task, result=m.TaskResult(stdout, None), **changes)


def read_cells(task: m.Task) -> dict[str, str]:
    return {key: metric.text for key, metric in parse_metrics(task).items()}


@pytest.mark.parametrize(
    "stdout",
    [
        b'{"a": 1}',
        b'{"a": 0}\n {"a": 1}\r\n\n',
        b'99%\r{"a": 1}\n',
        b'\xff\n{"a": 1}',
        b'\xef\xbb\xbf{"a": 1}',
    ],
)
def test_last_line_holds_the_metrics(stdout: bytes) -> None:
    assert read_cells(make_program(stdout)) == {"a": "1"}


@pytest.mark.parametrize(
    "stdout", [b"", b"[1]", b"3", b'{"a": 1}\ndone', b"{'a': 1}", b'{\n"a": 1\n}', b'{"a":' + b"[" * 4000]
)
def test_other_output_has_no_metrics(stdout: bytes) -> None:
    assert not parse_metrics(make_program(stdout))


def test_only_successful_programs_have_metrics() -> None:
    assert not parse_metrics(make_program(b'{"a": 1}', kind="python"))
    assert not parse_metrics(make_program(b'{"a": 1}', state=m.TaskState.FAILED))


def test_end_of_a_longer_line_is_not_parsed() -> None:
    cut = make_program(b'{"a": 1}\n', omitted_bytes=1)
    assert read_last_line(cut) is None
    assert not parse_metrics(cut)
    assert read_cells(make_program(b'\n{"a": 1}\n', omitted_bytes=1)) == {"a": "1"}


def test_values_keep_their_spelling_in_cells_and_valid_json() -> None:
    task = make_program(
        rb'{"a": 1E-3, "b": [0.10, NaN], "c": -Infinity, "d": null, "e": "\ud800", "f": true}'
    )
    cells = {"a": "1E-3", "b": '[0.10, "NaN"]', "c": "-Infinity", "d": "", "e": r"\ud800", "f": "true"}
    assert read_cells(task) == cells
    text = to_json({key: metric.json for key, metric in parse_metrics(task).items()}, indent=2)
    values = {"a": "1E-3", "b": ["0.10", "NaN"], "c": "-Infinity", "d": None, "e": "\ud800", "f": True}
    assert json.loads(text, parse_float=str, parse_constant=pytest.fail) == values


def test_keys_never_replace_other_columns() -> None:
    stdout = b'{"lr": 1, "state": 2, "result.lr": 3, "loss": 4}'
    table = build_table([make_program(stdout, values=(m.Value("lr", "0.1"),))])
    assert table.extra_columns == ["result.lr", "result.state", "result.result.lr", "loss"]
    columns = ["lr", "state", *table.extra_columns]
    assert [table.rows["t1"][column] for column in columns] == ["0.1", "succeeded", "1", "2", "3", "4"]


def test_metric_columns_are_limited() -> None:
    table = build_table([make_program(json.dumps(dict.fromkeys(range(MAX_METRICS + 1), 0)).encode())])
    assert (len(table.extra_columns), len(table.metrics)) == (MAX_METRICS, MAX_METRICS + 1)


def test_version_column_appears_if_an_upload_differs() -> None:
    def build(*files: dict[str, str]) -> list[str | None]:
        table = build_table([make_program(b"", n, files=own) for n, own in enumerate(files)])
        return [row.get("version") for row in table.rows.values()]

    old, new = "a" * 64, "b" * 64
    assert build({"1.csv": old, RUNTIME_ENV: old}, {"2.csv": new, RUNTIME_ENV: new}) == [None, None]
    assert build({PROJECT: old, "x": old}, {PROJECT: new, "x": old}, {}) == ["a" * 8, "b" * 8, None]
    assert len(set(build({"x": old, "y": old}, {"x": old, "y": new}, {"x": new, "y": new}))) == 3


@pytest.mark.parametrize(
    ("descending", "expected"),
    [
        (False, f"-Infinity 1e-3 9 10 {10**400} run9 run10"),
        (True, f"{10**400} 10 9 1e-3 -Infinity run10 run9"),
    ],
    ids=["ascending", "descending"],
)
def test_numbers_sort_numerically_and_nan_comes_last(descending: bool, expected: str) -> None:
    cells = ["NaN", "10", "run10", "9", str(10**400), "run9", "1e-3", "-Infinity"]
    rows = [{"task_id": "missing"}, *({"task_id": cell, "loss": cell} for cell in cells)]
    assert sort_rows(rows, "loss", descending=descending) == [*expected.split(), "missing", "NaN"]
