"""``raftctl node`` and the fault injection commands."""
