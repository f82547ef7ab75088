"""Tests of raftd.scheduler.planning."""
