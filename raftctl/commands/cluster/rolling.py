"""``raftctl cluster restart --rolling``: restart one node after the other, while the cluster works."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

from raftctl.cli.options import Invocation
from raftctl.cluster.launcher import UpOutcome
from raftctl.commands.cluster.local import LocalCluster
from raftctl.commands.node.eligibility import drained
from raftctl.discovery.process import ProcessState


def restart_in_turn(asked: Invocation, cluster: LocalCluster, timeout_s: float, *, drain: bool) -> UpOutcome:
    """Restart every node of a running cluster, and start those that are down.

    The next node is stopped only when the previous one has all committed log entries and can run tasks. The leader is
    the last one, so that the leadership moves only once: when a leader is stopped, it first transfers the leadership.

    Args:
        timeout_s: how long the start of one node may take.
        drain: let the running tasks of a node end before it is stopped.
    """
    names = cluster.record().names
    paused = [name for name in names if cluster.directory.state(name) is ProcessState.PAUSED]
    outcome = cluster.launcher.start(wait=True, timeout_s=timeout_s)
    started = dict.fromkeys(outcome.started)
    left = [name for name in names if name not in started or name in paused]  # a paused node was only resumed
    while left and not outcome.failures:  # if a node is down, stopping another one could lose the quorum
        leader = outcome.seen.leader if outcome.seen is not None else None
        name = next((name for name in left if leader is None or name != leader.name), left[0])
        left.remove(name)
        with drained(asked, name) if drain else nullcontext():
            cluster.launcher.stop_nodes([name])
            outcome = cluster.launcher.start(wait=True, timeout_s=timeout_s)
        started |= dict.fromkeys(outcome.started)
    return replace(outcome, started=tuple(started))
