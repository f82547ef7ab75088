"""Performance regression tests for the cost of a call, a program and a commit."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.verification.budget import growth, measurement


@pytest.mark.ci
@pytest.mark.budget
@pytest.mark.timeout(600)  # a failure or another Python version also measures the baseline
def test_workloads_stay_within_bytecode_budget() -> None:
    if report := measurement.report_overruns(measurement.measure(), measurement.read_budget()):
        pytest.fail(report, pytrace=False)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A checkout with empty packages and no budget harness."""
    for package in ("raftd", "raftctl", "tests", "tests/verification", "tests/verification/budget"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
    return tmp_path


def write_fake_harness(checkout: Path, bytecodes_by_function: dict[str, int]) -> None:
    output = json.dumps({"functions": bytecodes_by_function, "messages": 0, "fsyncs": 0})
    (checkout / "tests/verification/budget/workloads.py").write_text(f"print({output!r})")


def test_measure_uses_harness_of_measured_checkout(checkout: Path) -> None:
    write_fake_harness(checkout, {"leader loop.py run": 42})
    costs = measurement.measure(["call"], str(checkout))
    assert costs["call"].bytecodes() == 42


def test_measure_fails_without_harness(checkout: Path) -> None:
    with pytest.raises(measurement.MeasurementError):
        measurement.measure(["call"], str(checkout))


def test_measure_fails_if_no_bytecodes_are_counted(checkout: Path) -> None:
    write_fake_harness(checkout, {})
    with pytest.raises(measurement.MeasurementError):
        measurement.measure(["call"], str(checkout))


def test_read_budget_fails_if_baseline_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        measurement, "BUDGET_PYTHON", (2, 7)
    )  # on other versions, the baseline commit is measured
    monkeypatch.setenv("PATH", str(tmp_path))  # no git
    with pytest.raises(measurement.MeasurementError):
        measurement.read_budget()


@pytest.mark.ci
def test_large_blob_hash_count_is_unchanged() -> None:
    """An extra pass costs time, and a missing one means that an integrity check was dropped."""
    # How often each byte is hashed between the client and a slot: whenever it is received or read.
    assert measurement.count_hashes() == {"input": 7, "result": 8}


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_memory_does_not_grow_under_steady_load(tmp_path: Path) -> None:
    rounds = 8
    warmup_rounds = 3
    argv = [sys.executable, "-m", growth.__name__, str(rounds)]
    env = {**os.environ, "PYTHONPATH": str(measurement.ROOT)}

    output = subprocess.check_output(argv, env=env, cwd=tmp_path)

    # The noise is a few hundred allocations. Leaking one object per task on a single node would add 1,000.
    allocations = [int(line) for line in output.split()]
    task_count = (rounds - warmup_rounds) * growth.TASKS_PER_ROUND
    assert allocations[-1] - allocations[warmup_rounds - 1] < task_count / 2, allocations
