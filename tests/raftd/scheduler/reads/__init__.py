"""Tests of raftd.scheduler.reads."""
