"""Tests for raftd.scheduler.planning."""
