"""Tests for raftd.storage."""
