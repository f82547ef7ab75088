"""``raftctl dashboard``. The web application is in `raftctl.dashboard`."""
