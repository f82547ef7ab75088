"""The cluster node: a Raft peer, scheduler and executor in one process, with a gRPC API."""

__version__ = "1.2.0.dev0"
