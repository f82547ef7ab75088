"""Lets the test process act as a task."""

import pytest

from tests.raftctl.harness.cluster import ThreadedCluster


def enter_task(cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, priority: int = 0) -> None:
    """Give this process the environment variables of a new task that runs on n1."""
    cluster.submit()
    new_task_id = f"t{len(cluster.tasks)}"
    for name, value in cluster.start_task(new_task_id).credentials.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("RAFTD_PRIORITY", str(priority))
