"""The messages between raftd, a slot and its interpreters, and their transport. Start with ``frames``.

All of these processes run the same version, so nothing here is frozen.
"""
