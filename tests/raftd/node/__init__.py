"""Tests of raftd.node."""
