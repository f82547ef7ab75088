"""Tests for raftd.services."""
