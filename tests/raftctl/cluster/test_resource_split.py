"""Splitting a machine's slots, memory and GPUs among the nodes of a local cluster."""

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftctl.cluster.resource_split import (
    ResourceSplit,
    Share,
    assign_resources,
    count_slots,
    split_resources,
)
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.cluster_record import ClusterOptions, ClusterRecord, NodeRecord
from raftctl.discovery.process import identify
from raftd.base import capacity
from raftd.errors import CorruptState, InvalidRequest

MACHINE = Share(9000, ("0", "1", "2", "3"))
NAMES = ("n1", "n2", "n3")
RECORD = ClusterRecord(
    "c", "c", "now", ClusterOptions(), tuple(NodeRecord(name, "", 1) for name in NAMES), True
)
INITIAL_SPLIT = split_resources(ResourceSplit(MACHINE, {}), RECORD, NAMES, NAMES)


def test_nodes_with_slots_get_equal_shares() -> None:
    assert INITIAL_SPLIT.nodes == {
        "n1": Share(3000, ("0", "3")),
        "n2": Share(3000, ("1",)),
        "n3": Share(3000, ("2",)),
    }

    record = replace(RECORD, options=ClusterOptions(slots=0)).with_node(NodeRecord("w1", "", 1, worker=True))
    split = split_resources(ResourceSplit(MACHINE, {}), record, record.names, record.names)
    assert split.nodes == dict.fromkeys(NAMES, Share()) | {"w1": MACHINE}


@pytest.mark.parametrize(
    ("cores", "slots", "expected"),
    [
        (128, None, [32] * 4),
        (10, None, [3, 3, 2, 2]),
        (2, None, [1] * 4),
        (128, 2, [2] * 4),
        (128, 0, [0, 0, 0, 1]),
    ],
)
def test_members_and_workers_divide_cores_unless_slots_are_given(
    directory: ClusterDirectory,
    stopped_cluster: ClusterRecord,
    monkeypatch: pytest.MonkeyPatch,
    cores: int,
    slots: int | None,
    expected: list[int],
) -> None:
    monkeypatch.setattr(capacity, "cores", lambda: cores)
    monkeypatch.setattr(capacity, "memory_mib", lambda: 8000)
    record = replace(stopped_cluster, options=ClusterOptions(slots))
    assert [node.slots for node in assign_resources(directory, record, record.names).values()] == expected
    assert count_slots(directory, record) == sum(expected)


def test_restarts_keep_slots_and_claim_those_of_removed_nodes() -> None:
    record = replace(RECORD, options=ClusterOptions(slots=None))
    split = split_resources(ResourceSplit(Share(slots=16), {}), record, NAMES, NAMES)
    record = record.with_node(NodeRecord("n4", "", 1))
    for starting in (["n4"], ["n1"], ["n2", "n4"]):
        split = split_resources(split, record, starting, starting)
        assert [share.slots for share in split.nodes.values()] == [6, 5, 5, 0]
    assert split_resources(split, record.without_node("n1"), ["n4"], ["n4"]).nodes["n4"].slots == 6


@pytest.mark.parametrize("down", [{"n4"}, {"n1", "n4"}])
def test_replacement_inherits_slots(down: set[str]) -> None:
    record = replace(RECORD, options=ClusterOptions(slots=None))
    split = split_resources(ResourceSplit(Share(slots=16), {}), record, NAMES, NAMES)
    record = record.with_node(NodeRecord("n4", "", 1, replaces="n1"))
    split = split_resources(split, record, down, ["n4"])
    split = split_resources(split, record.without_node("n1"), ["n2"], ["n2"])
    assert {name: share.slots for name, share in split.nodes.items()} == {"n2": 5, "n3": 5, "n4": 6}


def test_starting_node_gets_only_unclaimed_resources() -> None:
    new_node = NodeRecord("n4", "", 1)
    assert (
        split_resources(INITIAL_SPLIT, RECORD.with_node(new_node), {"n2", "n4"}, ["n4"]).nodes["n4"]
        == Share()
    )

    shrunk = RECORD.without_node("n2")
    assert split_resources(INITIAL_SPLIT, shrunk, {"n3"}, ["n3"]).nodes["n3"] == Share(6000, ("1", "2"))

    replacing = RECORD.with_node(replace(new_node, replaces="n2"))
    assert split_resources(INITIAL_SPLIT, replacing, {"n4"}, ["n4"]).nodes["n4"] == Share()
    assert (
        split_resources(INITIAL_SPLIT, replacing, {"n2", "n4"}, ["n4"]).nodes["n4"]
        == INITIAL_SPLIT.nodes["n2"]
    )


def test_rolling_restart_without_prior_shares_splits_equally() -> None:
    split = ResourceSplit(MACHINE, {})
    for name in reversed(NAMES):
        split = split_resources(split, RECORD, {name}, NAMES)
    assert split == INITIAL_SPLIT


@given(st.lists(st.tuples(st.sampled_from(["start", "stop", "remove", "replace"]), st.integers(1, 5))))
def test_shares_are_stable_and_never_overlap(steps: list[tuple[str, int]]) -> None:
    record = RECORD
    split = INITIAL_SPLIT
    running = dict(INITIAL_SPLIT.nodes)
    for step, number in steps:
        name = f"n{number}"
        if step in ("stop", "remove"):
            running.pop(name, None)
            record = record.without_node(name) if step == "remove" else record
            continue
        if name not in record.names:
            record = record.with_node(NodeRecord(name, "", 1, replaces="n1" if step == "replace" else ""))
        split = split_resources(split, record, {*record.names} - running.keys(), [name])
        running.setdefault(name, split.nodes[name])

        assert running.items() <= split.nodes.items()
        gpus = [gpu for share in split.nodes.values() for gpu in share.gpus]
        assert len(gpus) == len(set(gpus))
        assert sum(share.memory_mib for share in split.nodes.values()) <= MACHINE.memory_mib


def test_resources_are_redetected_only_when_no_node_runs(
    directory: ClusterDirectory, stopped_cluster: ClusterRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    def gpus() -> list[str]:
        return [
            node.labels["gpus"]
            for node in assign_resources(directory, stopped_cluster, stopped_cluster.names).values()
        ]

    monkeypatch.setattr(capacity, "gpus", lambda: ("0", "1"))
    assert gpus() == ["0", "1", "", ""]

    monkeypatch.setattr(capacity, "gpus", lambda: ("GPU-a", "GPU-b"))
    process = identify(os.getpid())
    assert process is not None
    directory.write_process("n1", process)
    assert gpus() == ["0", "1", "", ""]

    directory.resource_split_file.write_text("corrupt")
    with pytest.raises(CorruptState):
        gpus()

    directory.remove_pid_file("n1")
    assert gpus() == ["GPU-a", "GPU-b", "", ""]


def test_config_file_labels_are_copied_or_split(
    directory: ClusterDirectory, stopped_cluster: ClusterRecord
) -> None:
    directory.config_file.write_text('labels = { zone = "a", mem = "8G", gpus = "5,6" }')
    record = replace(stopped_cluster, options=ClusterOptions(config="digest"))
    assert assign_resources(directory, record, record.names)["n2"].labels == {
        "zone": "a",
        "mem": "2048M",
        "gpus": "6",
    }

    directory.config_file.write_text('labels = { mem = "high" }')
    with pytest.raises(InvalidRequest, match=directory.config_file.name):
        assign_resources(directory, record, record.names)
