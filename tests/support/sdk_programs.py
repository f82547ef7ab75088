"""Runs SDK client programs against a cluster of real processes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.process_cluster import ProcessCluster

DEADLINE_S = 120


def run_python(cluster: ProcessCluster, *arguments: str, after_node_loss: bool = False) -> str:
    """Run Python with access to the cluster and return its stdout. Warnings are errors."""
    result = subprocess.run(
        [sys.executable, "-W", "error", *arguments],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
        cwd=cluster.home,
        env=cluster.environment,
    )
    assert result.returncode == 0, result.stderr
    assert (without_notes(result.stderr) if after_node_loss else result.stderr) == ""
    return result.stdout


def without_notes(stderr: str) -> str:
    """Remove the notes about reruns and missing output, which depend on what a lost node was running."""
    return "".join(line for line in stderr.splitlines(keepends=True) if not line.startswith("note: "))


def remote_environment(cluster: ProcessCluster, home: Path) -> dict[str, str]:
    """Return the environment of a remote client that has only the cluster's join file."""
    return {
        **cluster.environment,
        "XDG_STATE_HOME": str(home),
        "RAFTCTL_CLUSTER": "",
        "RAFTCTL_JOIN_FILE": str(cluster.join_file),
    }
