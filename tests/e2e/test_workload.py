"""Short runs of the workload under faults; ``scripts/workload`` runs it for longer."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.process_cluster import ProcessCluster, new_home
from tests.verification.workload.job import JobPlan, run_job
from tests.verification.workload.run import PLUGIN, Plan, run

SEED = 22
"""This seed injects: kill, one-way partition, freeze, link failure, stop, partition.

A run gets through as many as its duration allows.
"""


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[ProcessCluster]:
    """Five nodes with the workload's task kinds."""
    with new_home() as home:
        cluster = ProcessCluster("test", home, extra_path=(PLUGIN,))
        cluster.run("cluster", "up", "-n", "5", "--slots", "2", "--timeout", "80s")
        yield cluster


@pytest.mark.timeout(600)
def test_client_history_is_consistent_under_faults(cluster: ProcessCluster, tmp_path: Path) -> None:
    """Keep this test first: the audit expects only its own clients' tasks."""
    report = run(Plan(SEED, duration_s=12), cluster, tmp_path / "run")
    print(report)
    assert not report.failures, str(report)


@pytest.mark.timeout(600)
def test_job_and_graph_progress_is_consistent_across_failover(
    cluster: ProcessCluster, tmp_path: Path
) -> None:
    # The leader is killed when 30% of the job has finished.
    report = run_job(JobPlan(job_count=500, graph_count=60, kills_at=(0.3,)), cluster, tmp_path / "run")
    print(report)
    assert not report.failures, str(report)
    assert any(explanation.waits_for for explanation in report.explanations), "no blocked task was sampled"
