"""Tests for raftd.calls."""
