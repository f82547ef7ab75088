"""Tests for raftctl.client.calls.maps."""
