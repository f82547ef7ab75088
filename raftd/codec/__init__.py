"""Conversion between records and bytes: log entries, snapshots and protobuf messages.

The records themselves belong to ``raftd.raft`` and ``raftd.scheduler``. Nothing here opens a file or a connection.

Read ``entries`` first for the log, and ``mirror`` for protobuf. docs/internals/formats.md says how to change a format.
"""
