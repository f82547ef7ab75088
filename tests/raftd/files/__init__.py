"""Tests for raftd.files."""
