"""Tests for raftd.leader.attach."""
