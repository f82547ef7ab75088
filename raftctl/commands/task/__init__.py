"""``raftctl task`` and ``raftctl job``."""
