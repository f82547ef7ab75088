"""Tests for raftd.monitoring."""
