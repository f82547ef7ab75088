"""Tests for raftd.leader."""
