"""Tests for raftd.node."""
