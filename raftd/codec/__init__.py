"""Serialization of log entries, snapshots and protobuf messages.

The records are defined in ``raftd.raft`` and ``raftd.scheduler``. This package does no storage or network I/O.

Start with ``entries`` for the log, and ``raftd.wire.proto_mapper`` for protobuf. See docs/internals/formats.md before
changing a format.
"""
