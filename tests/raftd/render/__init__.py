"""Tests for raftd.tasks.render."""
