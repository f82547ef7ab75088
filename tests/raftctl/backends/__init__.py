"""Tests of raftctl.backends."""
