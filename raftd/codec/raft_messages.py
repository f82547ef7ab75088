"""Converts Raft messages (``raftd.raft.messages``) to and from ``protos/raftd/pb/consensus.proto``.

Unknown fields are ignored, but unknown message and entry types are rejected.
"""

from __future__ import annotations

from typing import Any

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
from raftd.wire.proto_mapper import ProtoMapper

INSTALL_SNAPSHOT = ProtoMapper(InstallSnapshot, pb.InstallSnapshot)
"""Converts the message that precedes a snapshot's data."""

_MAPPERS: dict[str, ProtoMapper[Any, Any]] = {
    "request_vote": ProtoMapper(RequestVote, pb.RequestVote),
    "request_vote_reply": ProtoMapper(RequestVoteReply, pb.RequestVoteReply),
    "append_entries": ProtoMapper(AppendEntries, pb.AppendEntries),
    "append_entries_reply": ProtoMapper(AppendEntriesReply, pb.AppendEntriesReply),
    "install_snapshot_reply": ProtoMapper(InstallSnapshotReply, pb.InstallSnapshotReply),
    "timeout_now": ProtoMapper(TimeoutNow, pb.TimeoutNow),
}
"""The mapper for each case of the ``RaftMessage`` oneof."""

_FIELDS = {mapper.record: field for field, mapper in _MAPPERS.items()}


def encode_message(message: Message) -> pb.RaftMessage:
    """Encode any message except ``InstallSnapshot`` for the Raft stream."""
    field = _FIELDS[type(message)]
    return pb.RaftMessage(**{field: _MAPPERS[field].to_message(message)})


def decode_message(encoded: pb.RaftMessage) -> Message:
    """Decode a message. Raises ``IncompatibleVersion`` for an unknown message or entry type."""
    field = encoded.WhichOneof("message")
    if field is None:
        raise IncompatibleVersion("unknown Raft message type")
    message: Message = _MAPPERS[field].from_message(getattr(encoded, field))
    return message
