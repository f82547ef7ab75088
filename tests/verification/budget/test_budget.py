"""Performance regression tests for the cost of a call, a program and a commit."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.verification.budget import growth, measurement


@pytest.mark.budget
@pytest.mark.timeout(600)  # a failure, or another version of Python, needs a second count
def test_no_work_exceeds_its_budget() -> None:
    if report := measurement.report_overruns(measurement.measure(), measurement.read_budget()):
        pytest.fail(report, pytrace=False)


def test_another_checkout_is_counted_by_its_own_harness(tmp_path: Path) -> None:
    for package in ("raftd", "raftctl", "tests", "tests/verification", "tests/verification/budget"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
    with pytest.raises(measurement.MeasurementError):
        measurement.measure(["call"], str(tmp_path))

    def count(functions: dict[str, int]) -> float:
        output = json.dumps({"functions": functions, "messages": 0, "fsyncs": 0})
        (tmp_path / "tests/verification/budget/workloads.py").write_text(f"print({output!r})")
        return measurement.measure(["call"], str(tmp_path))["call"].bytecodes()

    assert count({"leader loop.py run": 42}) == 42
    with pytest.raises(measurement.MeasurementError):
        count({})


def test_a_baseline_that_cannot_be_counted_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measurement, "BUDGET_PYTHON", (2, 7))
    monkeypatch.setenv("PATH", str(tmp_path))  # no git
    with pytest.raises(measurement.MeasurementError):
        measurement.read_budget()


def test_large_blobs_are_hashed_neither_more_nor_less_often() -> None:
    """More costs time, and less means that a check is gone."""
    assert measurement.count_hashes() == {"input": 7, "result": 8}


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_nodes_keep_nothing_for_each_task_once_their_limits_are_reached(tmp_path: Path) -> None:
    rounds = 8
    command, env = (
        (sys.executable, "-m", growth.__name__, str(rounds)),
        {**os.environ, "PYTHONPATH": str(measurement.ROOT)},
    )
    printed = subprocess.run(command, env=env, cwd=tmp_path, stdout=subprocess.PIPE, check=True).stdout
    objects = [int(line) for line in printed.split()]
    # The number varies by some hundreds. One object for each task, on only one of the nodes, would add 1,000.
    assert objects[-1] - objects[2] < (rounds - 3) * growth.TASKS_PER_ROUND / 2, objects
