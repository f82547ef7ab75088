"""Tests of raftd.leader."""
