"""``raftctl dashboard``, ``record`` and ``replay``. The page and its server are in `raftctl.dashboard`."""
