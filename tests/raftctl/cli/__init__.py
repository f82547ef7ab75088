"""Tests of raftctl.cli."""
