"""What only the leader does beside Raft: it plans, grants leases, changes the members, and keeps enough replicas.

Nothing here is replicated: the next leader starts again from the applied state. What must survive an election is a
command of ``raftd.scheduler``. Raft's own rules for leaders are in ``raftd.raft.leader``.

Read ``leadership`` first, then ``sessions``.
"""
