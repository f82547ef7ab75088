"""Tests for raftctl.calls.serialization."""
