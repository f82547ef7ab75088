"""``raftctl cluster``: local cluster management, and join files for multi-machine clusters."""
