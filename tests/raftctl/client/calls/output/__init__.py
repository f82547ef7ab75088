"""Tests for raftctl.client.calls.output."""
