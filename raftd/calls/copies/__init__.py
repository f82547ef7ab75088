"""An interpreter's private copy of its client's directory. ``raftctl.calls.sharing`` is the other side."""
