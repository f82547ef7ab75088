"""Tests of raftd.monitoring."""
