"""The runtime that hosts the Raft and scheduler cores, and the background tasks that every member runs.

It persists, sends and applies the cores' output. Disk, network and clocks are injected so that the simulator can
replace them. Leader-only work is in ``raftd.leader``.

Start with ``loop``, then ``raft_node`` for the API and ``member_context`` for the shared dependencies.
"""
