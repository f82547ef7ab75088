"""``node cordon``, ``uncordon``, ``drain`` and ``label``."""

import pytest

from raftd.errors import ExitCode
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.shell import Shell


@pytest.mark.cluster(2)
def test_cordon_and_uncordon(shell: Shell) -> None:
    stdout = shell("node", "cordon", "leader,n2", "n1").out
    assert [line.split()[0] for line in stdout.splitlines()] == ["n1", "n2"]
    assert "n1 accepts new tasks" in shell("node", "uncordon", "leader").out
    assert "try: raftctl node uncordon n2" in shell("node", "uncordon", "leader").err
    assert "n2 and new nodes" in shell("node", "uncordon", "--all").out
    assert shell("node", "uncordon").code == ExitCode.USAGE


def test_drain_waits_for_running_tasks_until_deadline(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.start("t1")
    assert shell("node", "drain", "n1", "--no-wait").out == "n1 is draining: 1 task left\n"
    assert shell("node", "drain", "n1", "--deadline", "1ms").out == "n1 is drained\n"


def test_drain_continues_after_command_timeout(shell: Shell, cluster: ThreadedCluster) -> None:
    cluster.submit()
    cluster.start("t1")
    result = shell("node", "drain", "leader", "--timeout", "1s")
    assert result.code == ExitCode.WAIT_TIMED_OUT
    assert result.err.count("t1") == 1, "the running task must be listed once"
    assert result.err.endswith("still draining n1\ntry: raftctl node drain n1\n")


def test_labels_are_set_and_removed(shell: Shell) -> None:
    assert shell("node", "label", "leader", "gpu=yes", "zone=a").out == "n1: gpu=yes zone=a\n"
    assert shell("node", "label", "n1", "gpu-", "zone-").out == "n1: no labels\n"
    assert shell("node", "label", "n1", "gpu").code == ExitCode.USAGE
