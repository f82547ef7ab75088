"""Fixed-seed simulator runs and determinism tests. Use ``scripts/simulate`` for longer campaigns.

A seed determines a plan: the cluster, its workload and its faults. ``check`` raises if the run broke an invariant.
"""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raftd.node.raft_node import RaftNode
from tests.raftd.raft.safety import Violation
from tests.verification.sim.plan import generate_plan
from tests.verification.sim.world import run

ROOT = Path(__file__).parents[3]
SEEDS = [seed if seed < 2 else pytest.param(seed, marks=pytest.mark.ci) for seed in range(100)]

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def format_8(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stay in the format in which a regression seed was found. The switch and newer features would change its run."""
    monkeypatch.setattr("raftd.leader.leadership.FORMAT", 8)


@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold(seed: int) -> None:
    run(generate_plan(seed)).check()


@pytest.mark.ci
@pytest.mark.usefixtures("format_8")
def test_reordered_appends_do_not_cause_message_storm() -> None:
    """Regression seed: a reordering network with a large window of small appends."""
    run(replace(generate_plan(10227), job_control=False)).check()


@pytest.mark.ci
@pytest.mark.usefixtures("format_8")
def test_setting_changed_twice_in_one_entry() -> None:
    """Regression seed: the checker must expect the value of the second command."""
    run(replace(generate_plan(510325), job_control=False)).check()


@pytest.mark.ci
@pytest.mark.usefixtures("format_8")
def test_member_replacement_waits_for_blob_handoff() -> None:
    """Regression seed: the log is too full to record the new replicas."""
    run(replace(generate_plan(124879663), job_control=False)).check()


@pytest.mark.ci
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(20817240, id="paused leader commits after its successor"),
        pytest.param(20817345, id="last replica of a payload is on a lost disk"),
        pytest.param(20817589, id="purge names both a task and its job"),
        pytest.param(20818483, id="paused leader commits and steps down in one event"),
        pytest.param(20818257, id="repair records a replica on a member just before it leaves"),
        pytest.param(20818681, id="a former sole voter loses a payload before it can be replicated"),
    ],
)
@pytest.mark.usefixtures("format_8")
def test_checker_accepts_valid_history(seed: int) -> None:
    run(generate_plan(seed)).check()


def test_crashed_rpc_handler_fails_run(monkeypatch: pytest.MonkeyPatch) -> None:
    # The handlers that call this method now raise AttributeError.
    monkeypatch.delattr(RaftNode, "read_barrier")
    with pytest.raises(Violation, match="read_barrier"):
        run(generate_plan(0)).check()


def test_trace_is_deterministic_across_processes() -> None:
    result = subprocess.run(
        [sys.executable, "-m", "tests.verification.sim", "--seed", "3"],
        capture_output=True,
        text=True,
        check=True,
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "1"},
    )
    outcome = run(generate_plan(3))
    outcome.check()
    assert result.stdout.splitlines()[-1] == f"trace hash {outcome.digest}"
