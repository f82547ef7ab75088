"""Splitting a machine's slots, memory and GPUs among the nodes of a local cluster.

A share changes only while its node is down, so a starting node receives only unassigned resources. ``slots=None``
divides the cores among the nodes, and ``slots=0`` leaves tasks to the workers. `RECORD` has three nodes, whereas the
`stopped_cluster` fixture has four: n1, n2, n3 and the worker w1.
"""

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


def make_node(name: str, *, worker: bool = False, replaces: str = "") -> NodeRecord:
    return NodeRecord(name, store_id="", port=1, worker=worker, replaces=replaces)


def split_for_new_cluster(machine: Share, record: ClusterRecord) -> ResourceSplit:
    return split_resources(ResourceSplit(machine, nodes={}), record, down=record.names, starting=record.names)


MACHINE = Share(memory_mib=9000, gpus=("0", "1", "2", "3"))
NAMES = ("n1", "n2", "n3")
RECORD = ClusterRecord(
    name="c",
    cluster_id="c",
    created_at="now",
    options=ClusterOptions(),
    nodes=tuple(map(make_node, NAMES)),
    complete=True,
)
INITIAL_SPLIT = split_for_new_cluster(MACHINE, RECORD)


def test_nodes_with_slots_get_equal_shares() -> None:
    assert INITIAL_SPLIT.nodes == {
        "n1": Share(memory_mib=3000, gpus=("0", "3")),
        "n2": Share(memory_mib=3000, gpus=("1",)),
        "n3": Share(memory_mib=3000, gpus=("2",)),
    }


def test_nodes_without_slots_get_no_share() -> None:
    record = replace(RECORD, options=ClusterOptions(slots=0)).with_node(make_node("w1", worker=True))
    split = split_for_new_cluster(MACHINE, record)
    assert split.nodes == dict.fromkeys(NAMES, Share()) | {"w1": MACHINE}


@pytest.mark.parametrize(
    ("cores", "slots", "expected"),
    [
        pytest.param(128, None, [32] * 4, id="even split"),
        pytest.param(10, None, [3, 3, 2, 2], id="uneven split"),
        pytest.param(2, None, [1] * 4, id="at least one slot each"),
        pytest.param(128, 2, [2] * 4, id="explicit slots"),
        pytest.param(128, 0, [0, 0, 0, 1], id="only the worker has slots"),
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

    resources = assign_resources(directory, record, record.names)

    assert [node.slots for node in resources.values()] == expected
    assert count_slots(directory, record) == sum(expected)


def test_restarts_keep_slots_and_claim_those_of_removed_nodes() -> None:
    record = replace(RECORD, options=ClusterOptions(slots=None))
    split = split_for_new_cluster(Share(slots=16), record)  # n1 gets 6 slots, n2 and n3 get 5 each

    # The first three nodes hold all 16 slots, whichever nodes restart.
    record = record.with_node(make_node("n4"))
    for starting in (["n4"], ["n1"], ["n2", "n4"]):
        split = split_resources(split, record, down=starting, starting=starting)
        assert [share.slots for share in split.nodes.values()] == [6, 5, 5, 0]

    # Removing n1 frees its slots.
    split = split_resources(split, record.without_node("n1"), down=["n4"], starting=["n4"])
    assert split.nodes["n4"].slots == 6


@pytest.mark.parametrize("down", [{"n4"}, {"n1", "n4"}])
def test_replacement_inherits_slots(down: set[str]) -> None:
    record = replace(RECORD, options=ClusterOptions(slots=None))
    split = split_for_new_cluster(Share(slots=16), record)  # n1 gets 6 slots, n2 and n3 get 5 each

    record = record.with_node(make_node("n4", replaces="n1"))
    split = split_resources(split, record, down=down, starting=["n4"])
    # Once n1 is removed, a restarting n2 must not find its slots unassigned.
    split = split_resources(split, record.without_node("n1"), down=["n2"], starting=["n2"])

    assert {name: share.slots for name, share in split.nodes.items()} == {"n2": 5, "n3": 5, "n4": 6}


def test_new_node_does_not_take_share_of_stopped_node() -> None:
    record = RECORD.with_node(make_node("n4"))
    split = split_resources(INITIAL_SPLIT, record, down={"n2", "n4"}, starting=["n4"])
    assert split.nodes["n4"] == Share()


def test_restarting_node_claims_share_of_removed_node() -> None:
    split = split_resources(INITIAL_SPLIT, RECORD.without_node("n2"), down={"n3"}, starting=["n3"])
    assert split.nodes["n3"] == Share(memory_mib=6000, gpus=("1", "2"))


def test_replacement_inherits_share_only_if_old_node_is_down() -> None:
    record = RECORD.with_node(make_node("n4", replaces="n2"))

    while_running = split_resources(INITIAL_SPLIT, record, down={"n4"}, starting=["n4"])
    assert while_running.nodes["n4"] == Share()

    while_down = split_resources(INITIAL_SPLIT, record, down={"n2", "n4"}, starting=["n4"])
    assert while_down.nodes["n4"] == INITIAL_SPLIT.nodes["n2"]


def test_rolling_restart_without_prior_shares_splits_equally() -> None:
    split = ResourceSplit(MACHINE, nodes={})
    for name in reversed(NAMES):
        split = split_resources(split, RECORD, down={name}, starting=NAMES)
    assert split == INITIAL_SPLIT


@given(st.lists(st.tuples(st.sampled_from(["start", "stop", "remove", "replace"]), st.integers(1, 5))))
def test_shares_are_stable_and_never_overlap(steps: list[tuple[str, int]]) -> None:
    """Each step acts on one of n1 to n5. "replace" is like "start", except that a new node replaces n1."""
    record = RECORD
    split = INITIAL_SPLIT
    running = dict(INITIAL_SPLIT.nodes)  # the share with which each running node started
    for step, number in steps:
        name = f"n{number}"
        if step in ("stop", "remove"):
            running.pop(name, None)
            if step == "remove":
                record = record.without_node(name)
            continue
        if name not in record.names:
            record = record.with_node(make_node(name, replaces="n1" if step == "replace" else ""))
        split = split_resources(split, record, down={*record.names} - running.keys(), starting=[name])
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

    monkeypatch.setenv(capacity.NVIDIA, "0,1")
    assert gpus() == ["0", "1", "", ""]

    # While n1 runs, the stored split applies and must be readable.
    monkeypatch.setenv(capacity.NVIDIA, "GPU-a,GPU-b")
    process = identify(os.getpid())
    assert process is not None
    directory.processes.record("n1", process)  # this process stands in for n1
    assert gpus() == ["0", "1", "", ""]

    directory.resource_split_file.write_text("corrupt")
    with pytest.raises(CorruptState):
        gpus()

    # Once n1 has stopped, the new GPUs are detected.
    directory.processes.remove_pid_file("n1")
    assert gpus() == ["GPU-a", "GPU-b", "", ""]


WITH_CONFIG_FILE = ClusterOptions(config="digest")  # any digest makes the cluster read its config file


def test_config_file_labels_are_copied_or_split(
    directory: ClusterDirectory, stopped_cluster: ClusterRecord
) -> None:
    directory.config_file.write_text('labels = { zone = "a", mem = "8G", gpus = "5,6" }')
    record = replace(stopped_cluster, options=WITH_CONFIG_FILE)
    assert assign_resources(directory, record, record.names)["n2"].labels == {
        "zone": "a",
        "mem": "2048M",  # a quarter of 8G
        "gpus": "6",  # n1 has GPU 5
    }


def test_invalid_label_error_names_config_file(
    directory: ClusterDirectory, stopped_cluster: ClusterRecord
) -> None:
    record = replace(stopped_cluster, options=WITH_CONFIG_FILE)
    directory.config_file.write_text('labels = { mem = "high" }')
    with pytest.raises(InvalidRequest, match=directory.config_file.name):
        assign_resources(directory, record, record.names)
