"""Tests for raftd.tasks.python.state."""
