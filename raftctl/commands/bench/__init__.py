"""``raftctl bench``, whose measurements are shared with ``scripts/bench``."""
