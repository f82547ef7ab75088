"""Tests of raftd.leader.attach."""
