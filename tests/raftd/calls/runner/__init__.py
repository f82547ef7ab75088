"""Tests for raftd.calls.runner."""
