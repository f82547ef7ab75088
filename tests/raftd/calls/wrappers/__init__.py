"""Tests for raftd.calls.wrappers."""
