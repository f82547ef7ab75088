"""A named ``map`` survives the loss of its client and of the leader.

`SUBMIT_PROGRAM` maps over 20 items, of which the later ones block on a gate file. `COLLECT_PROGRAM` attaches to the map
by name, opens the gate, and asserts all 20 results.
"""

import subprocess
import sys

from tests.support.named_map import COLLECT_PROGRAM, SUBMIT_PROGRAM, wait_for_gate
from tests.support.process_cluster import ClusterFactory
from tests.support.sdk_programs import run_python


def test_new_client_collects_results_after_failover(make_cluster: ClusterFactory) -> None:
    cluster = make_cluster(size=3, default_timers=True)
    with subprocess.Popen(
        [sys.executable, "-c", SUBMIT_PROGRAM], cwd=cluster.home, env=cluster.environment
    ) as program:
        try:
            wait_for_gate(cluster)  # some chunks have finished, and others are blocked
        finally:
            program.kill()

    cluster.run("kill", cluster.leader())
    run_python(cluster, "-c", COLLECT_PROGRAM, after_node_loss=True)
    assert len(cluster.tasks()) == 7  # 20 calls in chunks of 3, none resubmitted
