"""A node of the cluster: a Raft member, a scheduler and an executor in one process, with a gRPC API."""

__version__ = "0.5.0.dev0"
