"""Tests of raftd.output."""
