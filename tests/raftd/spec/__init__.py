"""Tests for raftd.spec."""
