"""Tests of raftd.slot."""
