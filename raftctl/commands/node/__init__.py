"""``raftctl node`` and ``raftctl chaos``."""
