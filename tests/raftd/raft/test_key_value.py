"""Tests for the example key-value store, which uses the Raft core on its own."""

import runpy
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[3] / "docs" / "examples" / "key_value.py"


def test_example_survives_failover_without_stale_reads(
    capsys: pytest.CaptureFixture[str],
) -> None:
    runpy.run_path(str(EXAMPLE), run_name="__main__")
    assert capsys.readouterr().out.splitlines() == [
        "node 2 is the leader and writes red: True",
        "node 2 is partitioned and reads: None",
        "node 1 is the leader and reads: red",
        "node 1 writes blue: True",
        "node 2 still has: {'colour': 'red'}",
        "node 2 has rejoined and has: {'colour': 'blue'}",
    ]
