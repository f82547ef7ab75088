"""Tests for raftd.tasks.python."""
