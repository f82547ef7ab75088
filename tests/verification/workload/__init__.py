"""Fault injection on a real cluster: clients run while nodes are killed, frozen and partitioned; an audit follows.

`run` orchestrates a run, ``scripts/workload`` is its CLI, and `audit` reports violations. The history file records all
requests, responses and faults, and the ledger file records what the tasks actually did, so an audit can be repeated
offline.
"""
