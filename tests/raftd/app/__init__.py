"""Tests of raftd.app."""
