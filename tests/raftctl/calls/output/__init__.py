"""Tests for raftctl.calls.output."""
