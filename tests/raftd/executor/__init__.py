"""Tests for raftd.executor."""
