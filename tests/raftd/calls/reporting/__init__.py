"""Tests for raftd.calls.reporting."""
