"""``raftctl render``: split a scene into tile tasks, and assemble their results into an image."""
