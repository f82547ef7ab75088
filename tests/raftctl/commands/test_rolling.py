"""``raftctl cluster restart --rolling``: the order of the nodes, and when it stops."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftctl.cli.options import Invocation
from raftctl.cluster.launcher import UpOutcome
from raftctl.commands.cluster import rolling
from raftctl.discovery.cluster_files import ClusterOptions, ClusterRecord, NodeRecord
from raftctl.discovery.process import ProcessState

ASKED = cast("Invocation", None)


@dataclass
class FakeCluster:
    """Records what is done to its nodes. The leadership moves to another node when the leader is stopped."""

    names: Sequence[str] = ("n1", "n2", "n3")
    leader: str = "n1"
    broken: str = ""
    absent: dict[str, ProcessState] = field(default_factory=dict)
    done: list[str] = field(default_factory=list)

    @property
    def launcher(self) -> Any:
        return self

    @property
    def directory(self) -> Any:
        return self

    def state(self, name: str) -> ProcessState:
        return self.absent.get(name, ProcessState.RUNNING)

    def record(self) -> ClusterRecord:
        nodes = tuple(NodeRecord(name, "1" * 16, 1) for name in self.names)
        return ClusterRecord("c", "c" * 16, "now", ClusterOptions(), nodes, complete=True)

    def stop_nodes(self, names: Sequence[str]) -> None:
        self.done += [f"stop {name}" for name in names]
        if self.leader in names:
            self.leader = next(name for name in self.names if name not in names)

    def start(self, *, wait: bool, timeout_s: float) -> UpOutcome:
        assert wait, "the next node may stop only when this one is ready"
        failures = [one for one in self.done if one == f"stop {self.broken}"]
        seen = SimpleNamespace(leader=SimpleNamespace(name=self.leader))
        started, self.absent = tuple(self.absent), {}
        return UpOutcome(self.record(), False, started, cast("Any", seen), cast("Any", tuple(failures)))


def test_the_leader_is_restarted_last() -> None:
    cluster = FakeCluster()
    rolling.restart_in_turn(ASKED, cast("Any", cluster), 1, drain=False)
    assert cluster.done == ["stop n2", "stop n3", "stop n1"]


def test_a_paused_node_is_restarted_too() -> None:
    """It would keep its old version and options if it were only resumed. A node that was down has the new ones."""
    cluster = FakeCluster(absent={"n2": ProcessState.PAUSED, "n3": ProcessState.GONE})
    rolling.restart_in_turn(ASKED, cast("Any", cluster), 1, drain=False)
    assert cluster.done == ["stop n2", "stop n1"]


def test_no_further_node_is_stopped_if_one_does_not_start_again() -> None:
    cluster = FakeCluster(broken="n2")
    outcome = rolling.restart_in_turn(ASKED, cast("Any", cluster), 1, drain=False)
    assert cluster.done == ["stop n2"]
    assert outcome.failures


def test_each_node_is_empty_before_it_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = FakeCluster(names=("n1", "n2"))

    @contextmanager
    def drained(_: Invocation, node: str) -> Iterator[None]:
        cluster.done.append(f"drain {node}")
        yield
        cluster.done.append(f"use {node}")

    monkeypatch.setattr(rolling, "drained", drained)
    rolling.restart_in_turn(ASKED, cast("Any", cluster), 1, drain=True)
    assert cluster.done == ["drain n2", "stop n2", "use n2", "drain n1", "stop n1", "use n1"]
