"""Tests of raftctl.api."""
