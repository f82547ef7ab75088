"""Runs the attempts that the leader assigns to this node, and kills them when the node's lease expires.

This package runs inside raftd, except for ``supervisor``, which is a separate process. Code that runs in slot processes
is in ``raftd.slot``. The executor never reads the Raft log, so members and workers share it.

Start with ``slot_core``, then ``attach_loop``. The protocol is described in docs/internals/scheduler.md.
"""
