"""Tests of raftd.wire."""
