"""Tests for raftd.base."""
