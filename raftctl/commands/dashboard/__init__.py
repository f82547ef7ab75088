"""``raftctl dashboard``, ``record`` and ``replay``. The web application is in `raftctl.dashboard`."""
