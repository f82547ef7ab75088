"""Leader-only work on top of Raft: planning, leases, membership changes and blob repair.

Nothing here is replicated; a new leader rebuilds it from the applied state. Anything that must survive an election is a
``raftd.scheduler`` command. Raft's own leader logic is in ``raftd.raft.leader``.

Start with ``leadership``, then ``attach.manager``.
"""
