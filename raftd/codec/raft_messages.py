"""Conversion between the messages of the Raft core (``raftd.raft.messages``) and those of ``protos/consensus.proto``.

A receiver ignores fields that it does not know, but refuses an unknown type of message or of entry.
"""

from __future__ import annotations

from typing import Any

from raftd.errors import UnknownFormat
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
from raftd.wire.proto_mapper import ProtoMapper

ANNOUNCEMENT = ProtoMapper(InstallSnapshot, pb.InstallSnapshot)
"""Converts the message that is sent before the data of a snapshot."""

_MAPPERS: dict[str, ProtoMapper[Any, Any]] = {
    "request_vote": ProtoMapper(RequestVote, pb.RequestVote),
    "request_vote_reply": ProtoMapper(RequestVoteReply, pb.RequestVoteReply),
    "append_entries": ProtoMapper(AppendEntries, pb.AppendEntries),
    "append_entries_reply": ProtoMapper(AppendEntriesReply, pb.AppendEntriesReply),
    "install_snapshot_reply": ProtoMapper(InstallSnapshotReply, pb.InstallSnapshotReply),
    "timeout_now": ProtoMapper(TimeoutNow, pb.TimeoutNow),
}
"""For each field of ``RaftMessage``, what converts its messages."""

_FIELDS = {mapper.record: field for field, mapper in _MAPPERS.items()}


def encode_message(message: Message) -> pb.RaftMessage:
    """Return a message as it is sent on the stream. It must not be an ``InstallSnapshot``."""
    field = _FIELDS[type(message)]
    return pb.RaftMessage(**{field: _MAPPERS[field].to_message(message)})


def decode_message(encoded: pb.RaftMessage) -> Message:
    """Return a message for the core. Raises ``UnknownFormat`` if its type, or that of an entry, is unknown."""
    field = encoded.WhichOneof("message")
    if field is None:
        raise UnknownFormat("this version does not know the type of a message between members")
    message: Message = _MAPPERS[field].from_message(getattr(encoded, field))
    return message
