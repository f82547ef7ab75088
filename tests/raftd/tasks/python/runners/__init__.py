"""Tests for raftd.tasks.python.runners."""
