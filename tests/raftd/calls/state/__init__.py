"""Tests for raftd.calls.state."""
