"""Tests for raftd.app."""
