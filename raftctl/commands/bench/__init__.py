"""``raftctl bench``. ``scripts/bench`` uses its measurements, too."""
