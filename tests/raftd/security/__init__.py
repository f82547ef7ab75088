"""Tests of raftd.security."""
