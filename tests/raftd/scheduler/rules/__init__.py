"""Tests of raftd.scheduler.rules."""
