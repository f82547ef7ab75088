"""Protocol code shared by nodes and clients: protobuf mapping and long-lived gRPC streams."""
