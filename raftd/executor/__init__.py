"""Runs the attempts that the leader gives to this node, and ends them when the node's lease ends.

This code runs in raftd, except for ``supervisor``, which is a small process beside it. Code that runs in the processes
of slots does not belong here but in ``raftd.slot``. The executor never reads the log, so workers have it, too.

Read ``slot_core`` first, then ``attach_loop``. docs/internals/attach.md describes the protocol.
"""
