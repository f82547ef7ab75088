"""Tests for raftd.scheduler.rules."""
