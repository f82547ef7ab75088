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

WHOLE = Share(9000, ("0", "1", "2", "3"))
NAMES = ("n1", "n2", "n3")
THREE = ClusterRecord("c", "c", "now", ClusterOptions(), tuple(NodeRecord(one, "", 1) for one in NAMES), True)
FIRST = split_resources(ResourceSplit(WHOLE, {}), THREE, NAMES, NAMES)


def test_nodes_with_slots_get_equal_shares() -> None:
    assert FIRST.nodes == {
        "n1": Share(3000, ("0", "3")),
        "n2": Share(3000, ("1",)),
        "n3": Share(3000, ("2",)),
    }
    record = replace(THREE, options=ClusterOptions(slots=0)).with_node(NodeRecord("w1", "", 1, worker=True))
    shares = split_resources(ResourceSplit(WHOLE, {}), record, record.names, record.names)
    assert shares.nodes == dict.fromkeys(NAMES, Share()) | {"w1": WHOLE}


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
    stopped: ClusterRecord,
    monkeypatch: pytest.MonkeyPatch,
    cores: int,
    slots: int | None,
    expected: list[int],
) -> None:
    monkeypatch.setattr(capacity, "cores", lambda: cores)
    monkeypatch.setattr(capacity, "memory_mib", lambda: 8000)
    record = replace(stopped, options=ClusterOptions(slots))
    assert [node.slots for node in assign_resources(directory, record, record.names).values()] == expected
    assert count_slots(directory, record) == sum(expected)


def test_restarts_keep_slots_and_claim_those_of_removed_nodes() -> None:
    record = replace(THREE, options=ClusterOptions(slots=None))
    split = split_resources(ResourceSplit(Share(slots=16), {}), record, NAMES, NAMES)
    record = record.with_node(NodeRecord("n4", "", 1))
    for starting in (["n4"], ["n1"], ["n2", "n4"]):
        split = split_resources(split, record, starting, starting)
        assert [share.slots for share in split.nodes.values()] == [6, 5, 5, 0]
    assert split_resources(split, record.without_node("n1"), ["n4"], ["n4"]).nodes["n4"].slots == 6


@pytest.mark.parametrize("down", [{"n4"}, {"n1", "n4"}])
def test_replacement_inherits_slots(down: set[str]) -> None:
    record = replace(THREE, options=ClusterOptions(slots=None))
    split = split_resources(ResourceSplit(Share(slots=16), {}), record, NAMES, NAMES)
    record = record.with_node(NodeRecord("n4", "", 1, replaces="n1"))
    split = split_resources(split, record, down, ["n4"])
    split = split_resources(split, record.without_node("n1"), ["n2"], ["n2"])
    assert {name: share.slots for name, share in split.nodes.items()} == {"n2": 5, "n3": 5, "n4": 6}


def test_a_node_that_starts_gets_what_no_other_node_has() -> None:
    new = NodeRecord("n4", "", 1)
    assert split_resources(FIRST, THREE.with_node(new), {"n2", "n4"}, ["n4"]).nodes["n4"] == Share()
    assert split_resources(FIRST, THREE.without_node("n2"), {"n3"}, ["n3"]).nodes["n3"] == Share(
        6000, ("1", "2")
    )
    replacing = THREE.with_node(replace(new, replaces="n2"))
    assert split_resources(FIRST, replacing, {"n4"}, ["n4"]).nodes["n4"] == Share()
    assert split_resources(FIRST, replacing, {"n2", "n4"}, ["n4"]).nodes["n4"] == FIRST.nodes["n2"]


def test_a_rolling_restart_of_nodes_without_shares_divides_equally() -> None:
    shares = ResourceSplit(WHOLE, {})
    for name in reversed(NAMES):
        shares = split_resources(shares, THREE, {name}, NAMES)
    assert shares == FIRST


@given(st.lists(st.tuples(st.sampled_from(["start", "stop", "remove", "replace"]), st.integers(1, 5))))
def test_running_nodes_keep_their_shares_and_nothing_is_given_twice(steps: list[tuple[str, int]]) -> None:
    record, shares, running = THREE, FIRST, dict(FIRST.nodes)
    for step, number in steps:
        name = f"n{number}"
        if step in ("stop", "remove"):
            running.pop(name, None)
            record = record.without_node(name) if step == "remove" else record
            continue
        if name not in record.names:
            record = record.with_node(NodeRecord(name, "", 1, replaces="n1" * (step == "replace")))
        shares = split_resources(shares, record, {*record.names} - running.keys(), [name])
        running.setdefault(name, shares.nodes[name])
        assert running.items() <= shares.nodes.items()
        gpus = [gpu for share in shares.nodes.values() for gpu in share.gpus]
        assert len(gpus) == len(set(gpus))
        assert sum(share.memory_mib for share in shares.nodes.values()) <= WHOLE.memory_mib


def test_the_machine_is_looked_at_again_only_if_no_node_runs(
    directory: ClusterDirectory, stopped: ClusterRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    def gpus() -> list[str]:
        return [node.labels["gpus"] for node in assign_resources(directory, stopped, stopped.names).values()]

    monkeypatch.setattr(capacity, "gpus", lambda: ("0", "1"))
    assert gpus() == ["0", "1", "", ""]
    monkeypatch.setattr(capacity, "gpus", lambda: ("GPU-a", "GPU-b"))
    process = identify(os.getpid())
    assert process is not None
    directory.write_process("n1", process)
    assert gpus() == ["0", "1", "", ""]
    directory.resource_split_file.write_text("damaged")
    with pytest.raises(CorruptState):
        gpus()
    directory.remove_pid_file("n1")
    assert gpus() == ["GPU-a", "GPU-b", "", ""]


def test_the_labels_of_the_settings_file_are_kept_or_divided(
    directory: ClusterDirectory, stopped: ClusterRecord
) -> None:
    directory.config_file.write_text('labels = { zone = "a", mem = "8G", gpus = "5,6" }')
    record = replace(stopped, options=ClusterOptions(config="digest"))
    assert assign_resources(directory, record, record.names)["n2"].labels == {
        "zone": "a",
        "mem": "2048M",
        "gpus": "6",
    }
    directory.config_file.write_text('labels = { mem = "high" }')
    with pytest.raises(InvalidRequest, match=directory.config_file.name):
        assign_resources(directory, record, record.names)
