"""Tests for raftctl.calls.maps."""
