"""Protocol code shared by nodes and clients: protobuf mapping and long-lived gRPC streams."""

MAX_MESSAGE_BYTES = 8 * 1024 * 1024
"""The gRPC message size limit. raftd's own messages are smaller: for example, 1 MiB of log entries."""
