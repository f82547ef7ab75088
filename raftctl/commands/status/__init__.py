"""``raftctl status`` and ``raftctl events``."""
