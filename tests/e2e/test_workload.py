"""Short runs of the workload under faults; ``scripts/workload`` runs it for longer."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.process_cluster import ProcessCluster, new_home
from tests.verification.workload.job import JobPlan, run_job
from tests.verification.workload.run import PLUGIN, Plan, run

SEED = 22
"""This seed injects: kill, one-way cut, pause, cut, stop, partition.

A run gets through as many as its duration allows.
"""


@pytest.fixture(scope="module")
def shared_five() -> Iterator[ProcessCluster]:
    """The cluster for the fixture `five`. Its nodes offer the task kinds of the workload."""
    with new_home() as home:
        made = ProcessCluster("test", home, (PLUGIN,))
        made.run("cluster", "up", "-n", "5", "--slots", "2", "--timeout", "80s")
        yield made


@pytest.mark.timeout(600)
def test_answers_to_clients_stay_true_while_nodes_fail(five: ProcessCluster, tmp_path: Path) -> None:
    """This test is the first one of this file, because the audit expects only the tasks of its own clients."""
    report = run(Plan(SEED, for_s=12), five, tmp_path / "run")
    print(report)
    assert not report.failures, str(report)


@pytest.mark.timeout(600)
def test_reports_about_a_job_and_a_graph_are_true_while_a_leader_is_killed(
    five: ProcessCluster, tmp_path: Path
) -> None:
    report = run_job(JobPlan(job_count=500, graph_count=60, kills_at=(0.3,)), five, tmp_path / "run")
    print(report)
    assert not report.failures, str(report)
    assert any(one.waits_for for one in report.explanations), (
        "some explanations were of tasks that waited for dependencies"
    )
