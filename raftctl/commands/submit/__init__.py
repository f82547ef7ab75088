"""``raftctl run`` and ``raftctl submit``, which turn a command line into a submission. Start with `run`."""
