"""Tests of raftd.base."""
