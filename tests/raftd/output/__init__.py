"""Tests for raftd.output."""
