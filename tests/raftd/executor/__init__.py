"""Tests of raftd.executor."""
