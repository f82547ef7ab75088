"""Tests for the one-line summaries of Raft log entries."""

from __future__ import annotations

from raftd.codec.entries import encode_batch, encode_conf_change
from raftd.codec.entry_summary import summarize_entry
from raftd.raft.types import Entry, EntryType
from raftd.scheduler.state.commands import (
    Batch,
    Cancel,
    Command,
    DeleteNode,
    Header,
    MembershipChange,
    MembershipChangeKind,
    Occupy,
    OccupyNew,
)


def summarize_batch(*commands: Command) -> str:
    data = encode_batch(Batch(Header(cluster_time_ms=1, random_u64=1), commands))
    return summarize_entry(Entry(term=7, index=20, type=EntryType.NORMAL, data=data))


def summarize_conf_change(data: bytes) -> str:
    return summarize_entry(Entry(term=7, index=20, type=EntryType.CONF_CHANGE, data=data))


def test_membership_change_names_the_member() -> None:
    add_voter = MembershipChange(MembershipChangeKind.ADD_VOTER, store_id=4, name="n4", address="h:4")
    assert summarize_conf_change(encode_conf_change([add_voter])) == "add voter n4"


def test_empty_membership_change_leaves_joint_configuration() -> None:
    assert summarize_conf_change(b"") == "leave joint configuration"


def test_commands_are_grouped_by_type() -> None:
    summary = summarize_batch(Cancel(task_id=17), Cancel(task_id=18), DeleteNode("w1"))
    assert summary == "cancel t17 t18, delete node w1"


def test_large_group_is_only_counted() -> None:
    nine_more = [Cancel(task_id=1)] * 9
    summary = summarize_batch(Cancel(task_id=17), Cancel(task_id=18), DeleteNode("w1"), *nine_more)
    assert summary == "cancel (11), delete node w1"


def test_occupy_summary_names_the_node() -> None:
    summary = summarize_batch(
        Occupy(task_id=17, node="n1", incarnation=1, slot=0),
        OccupyNew(position=0, offset=0, node="n2", incarnation=1, slot=0),
    )
    assert summary == "occupy t17@n1, occupy new task@n2"
