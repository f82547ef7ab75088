"""Tests for raftd.render."""
