"""Tests for raftd.scheduler.reads."""
