"""Tests of raftctl.base."""
