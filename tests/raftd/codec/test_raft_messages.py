"""Tests for the Raft message codec."""

from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.codec.raft_messages import INSTALL_SNAPSHOT, decode_message, encode_message
from raftd.errors import IncompatibleVersion
from raftd.pb import consensus_pb2 as pb
from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raftd.raft.types import MAX_TERM, Configuration, Entry, EntryType, Snapshot

NUMBER = st.integers(0, MAX_TERM)
BOOL = st.booleans()
STORE_ID = st.integers(1, 2**64 - 1)
ENTRIES = st.builds(
    Entry, term=NUMBER, index=NUMBER, type=st.sampled_from(EntryType), data=st.binary(max_size=30)
)
SENDER = st.just(7)
RECEIVER = st.just(9)
CONFIGURATIONS = st.builds(
    lambda voters, learners, outgoing: Configuration(
        tuple(voters), tuple(learners - voters), tuple(outgoing)
    ),
    st.sets(STORE_ID, max_size=5),
    st.sets(STORE_ID, max_size=3),
    st.sets(STORE_ID, max_size=5),
)
SNAPSHOTS = st.builds(Snapshot, index=NUMBER, term=NUMBER, configuration=CONFIGURATIONS, size_bytes=NUMBER)
MESSAGES: st.SearchStrategy[Message] = st.one_of(
    st.builds(
        RequestVote,
        sender=SENDER,
        receiver=RECEIVER,
        term=NUMBER,
        last_log_index=NUMBER,
        last_log_term=NUMBER,
        pre_vote=BOOL,
        transfer=BOOL,
        commit=NUMBER,
        commit_term=NUMBER,
    ),
    st.builds(
        RequestVoteReply,
        sender=SENDER,
        receiver=RECEIVER,
        term=NUMBER,
        granted=BOOL,
        pre_vote=BOOL,
        commit=NUMBER,
        commit_term=NUMBER,
    ),
    st.builds(
        AppendEntries,
        sender=SENDER,
        receiver=RECEIVER,
        term=NUMBER,
        prev_log_index=NUMBER,
        prev_log_term=NUMBER,
        entries=st.lists(ENTRIES, max_size=3).map(tuple),
        leader_commit=NUMBER,
        round=NUMBER,
        heartbeat=BOOL,
    ),
    st.builds(
        InstallSnapshotReply, sender=SENDER, receiver=RECEIVER, term=NUMBER, success=BOOL, match_index=NUMBER
    ),
    st.builds(TimeoutNow, sender=SENDER, receiver=RECEIVER, term=NUMBER),
    st.builds(
        AppendEntriesReply,
        sender=SENDER,
        receiver=RECEIVER,
        term=NUMBER,
        success=BOOL,
        match_index=NUMBER,
        reject_index=NUMBER,
        hint_index=NUMBER,
        hint_term=NUMBER,
        round=NUMBER,
        heartbeat=BOOL,
        lost_entries=BOOL,
        watched=BOOL,
    ),
)
NEWER_FIELD = b"\xa2\x06\x00"
"""Field 100, which is an empty message."""


@given(MESSAGES)
def test_message_round_trip(message: Message) -> None:
    assert decode_message(pb.RaftMessage.FromString(encode_message(message).SerializeToString())) == message


@given(st.builds(InstallSnapshot, sender=SENDER, receiver=RECEIVER, term=NUMBER, snapshot=SNAPSHOTS))
def test_install_snapshot_round_trip(message: InstallSnapshot) -> None:
    assert INSTALL_SNAPSHOT.from_message(INSTALL_SNAPSHOT.to_message(message)) == message


def test_every_core_message_has_wire_type() -> None:
    on_stream = {field.message_type.name for field in pb.RaftMessage.DESCRIPTOR.fields if field.message_type}
    assert {kind.__name__ for kind in get_args(Message)} == {*on_stream, "InstallSnapshot"}


def test_unknown_fields_are_ignored() -> None:
    newer = pb.TimeoutNow.FromString(pb.TimeoutNow(term=3).SerializeToString() + NEWER_FIELD)
    assert decode_message(pb.RaftMessage(timeout_now=newer)) == TimeoutNow(sender=0, receiver=0, term=3)


def test_unknown_message_type_is_rejected() -> None:
    with pytest.raises(IncompatibleVersion, match="message type"):
        decode_message(pb.RaftMessage.FromString(NEWER_FIELD))


def test_unknown_entry_type_is_rejected() -> None:
    append = pb.AppendEntries(entries=[pb.Entry(type=pb.EntryType.ValueType(9))])
    with pytest.raises(IncompatibleVersion, match="EntryType 9"):
        decode_message(pb.RaftMessage(append_entries=append))
