"""Tests of raftd.scheduler.state."""
