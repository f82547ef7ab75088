"""Tests for raftd.wire."""
