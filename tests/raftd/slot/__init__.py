"""Tests for raftd.slot."""
