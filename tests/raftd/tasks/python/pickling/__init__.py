"""Tests for raftd.tasks.python.pickling."""
