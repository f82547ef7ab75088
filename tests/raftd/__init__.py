"""Tests for raftd."""
