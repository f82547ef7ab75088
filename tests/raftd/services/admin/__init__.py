"""Tests for raftd.services.admin."""
