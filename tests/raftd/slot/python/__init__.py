"""Tests for raftd.slot.python."""
