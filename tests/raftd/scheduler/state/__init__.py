"""Tests for raftd.scheduler.state."""
