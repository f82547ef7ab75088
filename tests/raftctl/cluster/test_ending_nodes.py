"""Starting nodes whose previous process still exists, but has been killed or stopped."""

import dataclasses
import signal

import pytest

from raftctl.cluster.launcher import Launcher
from raftctl.cluster.nodes import NodeView
from raftctl.cluster.request import UpRequest
from raftctl.discovery.cluster_files import NodeRecord
from raftctl.discovery.process import send_signal, wait_gone
from tests.raftctl.cluster.conftest import FakeProbe, Started, half_ended_process

TIMEOUT_S = 20.0


def up(launcher: Launcher, size: int) -> None:
    launcher.up(UpRequest(size=size), wait=True, timeout_s=TIMEOUT_S)


@pytest.mark.parametrize("whole_cluster", [True, False])
def test_a_node_is_started_when_its_killed_process_has_ended(
    launcher: Launcher, started: Started, whole_cluster: bool
) -> None:
    up(launcher, 2)
    launcher.stop_nodes(["n1"])
    with half_ended_process() as killed:
        launcher.directory.write_process("n1", killed)

        def end_it(step: str) -> None:
            if step == "waiting for the old process of n1 to end":
                send_signal(killed, signal.SIGKILL)

        waiting = dataclasses.replace(launcher, progress=end_it)
        if whole_cluster:
            assert waiting.start(wait=True, timeout_s=TIMEOUT_S).started == ("n1",)
        else:
            assert waiting.start_nodes(["n1"], TIMEOUT_S) == ("n1",)
        assert started()["n1"] != killed


@pytest.mark.parametrize("whole_cluster", [True, False])
def test_a_node_that_ends_while_the_command_waits_is_started(
    launcher: Launcher, started: Started, whole_cluster: bool
) -> None:
    """For example, a user has just sent SIGTERM to all nodes. They still run when ``cluster start`` begins."""

    class Probe(FakeProbe):
        def view(self, node: NodeRecord, timeout_s: float) -> NodeView | None:
            seen = super().view(node, timeout_s)
            if seen is None or seen.pid != ending.pid:
                return seen
            send_signal(ending, signal.SIGTERM)
            wait_gone([ending], TIMEOUT_S)
            return None

    up(launcher, 2)
    ending = started()["n1"]
    waiting = dataclasses.replace(launcher, probe=Probe(launcher.directory))
    if whole_cluster:
        assert waiting.start(wait=True, timeout_s=TIMEOUT_S).started == ("n1",)
    else:
        assert waiting.start_nodes(["n1"], TIMEOUT_S) == ("n1",)
    assert started()["n1"] != ending
