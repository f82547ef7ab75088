"""``raftctl render``: from a scene to tasks, and from their tiles to a picture."""
