"""Waiting until a cluster is ready: what its nodes may lack, and the progress that is printed."""

import dataclasses
import itertools
import time
from collections.abc import Mapping

import pytest

from raftctl.cluster import nodes
from raftctl.cluster.nodes import ClusterView, NodeView, NotReady
from raftctl.discovery.cluster_files import NodeRecord

LEADER = NodeView("n1", "leader", "n1", term=4, commit_index=9, last_applied=9, slots_ready=True, pid=11)
FOLLOWER = dataclasses.replace(LEADER, name="n2", role="follower", commit_index=8, pid=12)


def lacks(**views: NodeView | None) -> Mapping[str, str]:
    return ClusterView(views).missing()


def test_a_cluster_is_ready_with_a_leader_and_started_slots() -> None:
    assert lacks(n1=LEADER, n2=FOLLOWER) == {}


@pytest.mark.parametrize(
    ("view", "lack"),
    [
        (None, "does not answer"),
        (dataclasses.replace(FOLLOWER, leader=""), "does not follow n1"),
        (dataclasses.replace(FOLLOWER, leader="n3"), "does not follow n1"),
        (dataclasses.replace(FOLLOWER, term=3), "does not follow n1"),
        (dataclasses.replace(FOLLOWER, last_applied=8), "has applied 8 of 9 log entries"),
        (dataclasses.replace(FOLLOWER, slots_ready=False), "is still starting slots"),
    ],
)
def test_what_a_node_may_lack(view: NodeView | None, lack: str) -> None:
    assert lacks(n1=LEADER, n2=view) == {"n2": lack}


def test_without_a_leader_no_node_is_ready() -> None:
    lost = dataclasses.replace(FOLLOWER, leader="")
    assert lacks(n2=lost) == {"n2": "knows no leader"}
    assert lacks(n2=FOLLOWER) == {"n2": "follows n1, which is not the leader"}


def test_the_leader_with_the_highest_term_counts() -> None:
    older = dataclasses.replace(LEADER, name="n3", leader="n3", term=3)
    seen = ClusterView({"n3": older, "n1": LEADER, "n2": FOLLOWER})
    assert seen.leader == LEADER
    assert seen.missing() == {"n3": "does not follow n1"}
    assert seen.missing(excused=["n3"]) == {}


class Script:
    """A `NodeProbe` that returns a list of answers for each node, and then repeats the last one."""

    def __init__(self, *rounds: NodeView | None, cut_off: bool = False) -> None:
        self.rounds = list(rounds)
        self.cut_off = cut_off

    def view(self, node: NodeRecord, timeout_s: float) -> NodeView | None:
        if node.name == "n1":
            return LEADER
        return self.rounds.pop(0) if len(self.rounds) > 1 else self.rounds[0]

    def invite_workers(self, timeout_s: float) -> str:
        return "invited"

    def is_cut_off(self, node: NodeRecord) -> bool:
        return self.cut_off


@pytest.fixture(autouse=True)
def _listening(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "is_listening", lambda port: True)


NODES = (NodeRecord("n1", "1", 1), NodeRecord("n2", "2", 2))


def wait(script: Script, timeout_s: float, log_lines: list[str]) -> ClusterView:
    return nodes.wait_ready(NODES, script, time.monotonic() + timeout_s, lambda: None, log_lines.append)


def test_waiting_reports_progress_until_all_are_ready() -> None:
    log_lines: list[str] = []
    cold = dataclasses.replace(FOLLOWER, slots_ready=False)
    assert wait(Script(None, cold, FOLLOWER), 20, log_lines).missing() == {}
    assert log_lines == [
        "1 of 2 nodes ready; n2 does not answer",
        "1 of 2 nodes ready; n2 is still starting slots",
    ]


def test_waiting_ends_although_new_entries_are_committed_all_the_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    committed = itertools.count(9)
    cold = dataclasses.replace(FOLLOWER, slots_ready=False)
    follower = Script(cold, cold, FOLLOWER)

    def view(_: Script, node: NodeRecord, timeout_s: float) -> NodeView | None:
        if node.name == "n2":
            return follower.rounds.pop(0) if len(follower.rounds) > 1 else FOLLOWER
        index = next(committed)
        return dataclasses.replace(LEADER, commit_index=index, last_applied=index)

    monkeypatch.setattr(Script, "view", view)
    seen = wait(follower, 20, [])
    assert seen.missing() == {}, "raftctl cluster up prints what is missing"
    assert ClusterView(seen.views).missing() == {"n2": "has applied 9 of 11 log entries"}


def test_waiting_times_out() -> None:
    with pytest.raises(NotReady, match="n2 does not answer") as caught:
        wait(Script(None), 0.1, [])
    assert caught.value.missing == {"n2": "does not answer"}


def test_waiting_ends_when_a_node_has_failed() -> None:
    def check() -> None:
        raise LookupError("n2 ended")

    with pytest.raises(LookupError):
        nodes.wait_ready(NODES, Script(None), time.monotonic() + 20, check, lambda _: None)


def test_isolated_nodes_are_not_waited_for_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "EXCUSE_AFTER_S", 0.1)
    lost = dataclasses.replace(FOLLOWER, leader="")
    assert wait(Script(lost, cut_off=True), 20, []).missing() == {"n2": "does not follow n1"}
    with pytest.raises(NotReady):
        wait(Script(lost, cut_off=False), 0.3, [])
