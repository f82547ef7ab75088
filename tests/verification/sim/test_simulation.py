"""Fixed-seed simulator runs and determinism tests. Use ``scripts/simulate`` for longer campaigns."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raftd.node.raft_node import RaftNode
from tests.verification.sim.plan import generate_plan
from tests.verification.sim.raft_invariants import Violation
from tests.verification.sim.world import run

ROOT = Path(__file__).parents[3]
SEEDS = [seed if seed < 2 else pytest.param(seed, marks=pytest.mark.ci) for seed in range(100)]

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_seed_breaks_an_invariant(seed: int) -> None:
    run(generate_plan(seed)).check()


@pytest.mark.ci
def test_seed_10227() -> None:
    """A reordering network and a large window of small appends once caused an endless storm of messages."""
    run(replace(generate_plan(10227), job_control=False)).check()


@pytest.mark.ci
def test_seed_510325() -> None:
    """Two commands of one log entry change the same setting.

    The state then contains the value of the second command. The simulator must not compare it with that of the first.
    """
    run(replace(generate_plan(510325), job_control=False)).check()


@pytest.mark.ci
def test_seed_124879663() -> None:
    """A member was replaced although the log was too full to record the new copies of its blobs."""
    run(replace(generate_plan(124879663), job_control=False)).check()


def test_a_crashed_rpc_handler_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(RaftNode, "read_barrier")
    with pytest.raises(Violation, match="read_barrier"):
        run(generate_plan(0)).check()


def test_a_seed_gives_the_same_trace_in_every_process() -> None:
    ran = subprocess.run(
        [sys.executable, "-m", "tests.verification.sim", "--seed", "3"],
        capture_output=True,
        text=True,
        check=True,
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "1"},
    )
    here = run(generate_plan(3))
    here.check()
    assert ran.stdout.splitlines()[-1] == f"trace hash {here.digest}"
