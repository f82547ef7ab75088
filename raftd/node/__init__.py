"""The loop around the two cores, Raft and the scheduler, and what else every member does.

It writes, sends and applies what the cores return. What only the leader does is in ``raftd.leader``. The disk, the
network and the clocks are passed in, so that the simulator can replace them.

Read ``loop`` first, then ``node`` for the calls of other packages, and ``member`` for the object that they share.
"""
