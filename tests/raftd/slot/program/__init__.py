"""Tests for raftd.slot.program."""
