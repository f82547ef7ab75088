"""Workload test: clients use a real cluster while its nodes are killed, paused and partitioned, and an audit follows.

`run` starts everything, ``scripts/workload`` is its command line, and `audit` lists violations. The history file
records all requests, answers and faults; the ledger file records what the tasks really did. An audit can therefore be
repeated without the cluster.
"""
