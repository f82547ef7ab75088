"""Tests for raftd.slot.system."""
