"""Saves, restores and downloads checkpoints. ``raftctl.checkpoint`` is the public API. Start with `attempt`."""
