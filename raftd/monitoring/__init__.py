"""Observability: Prometheus metrics, Raft events, tracing and JSON logging.

Nothing in this package may influence the node's behaviour.

Start with ``metrics``, or with ``raft_events`` for elections.
"""
