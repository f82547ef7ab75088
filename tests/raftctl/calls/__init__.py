"""Tests of raftctl.calls."""
