"""Tests for raftd.services.scheduler."""
