"""Tests for raftd.security."""
