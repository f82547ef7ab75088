"""``raftctl run`` and ``raftctl submit``: from a command line to a submission. Read `run` first."""
