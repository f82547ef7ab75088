"""Tests for raftd.tasks.python.reporting."""
