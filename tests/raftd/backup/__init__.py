"""Tests for raftd.backup."""
