"""Tests for raftd.slot.attempt."""
