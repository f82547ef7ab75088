"""A named ``map`` survives the loss of its client and of the leader."""

import subprocess
import sys

from tests.support.named_map import FIRST, SECOND, wait_for_gate
from tests.support.process_cluster import ClusterFactory
from tests.support.sdk_programs import run_python


def test_new_client_collects_results_after_failover(cluster: ClusterFactory) -> None:
    made = cluster(3)
    with subprocess.Popen([sys.executable, "-c", FIRST], cwd=made.home, env=made.environment) as program:
        try:
            wait_for_gate(made)
        finally:
            program.kill()

    made.run("kill", made.leader())
    run_python(made, "-c", SECOND, after_node_loss=True)
    assert len(made.tasks()) == 7  # 20 calls in chunks of 3, none resubmitted
