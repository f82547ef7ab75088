"""Tests of raftctl.calls.capture."""
