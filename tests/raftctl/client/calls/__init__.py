"""Tests of raftctl.client.calls."""
