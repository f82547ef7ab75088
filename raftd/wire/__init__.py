"""Protocol code shared by nodes and clients: protobuf mapping, long-lived gRPC streams and the backup format."""
