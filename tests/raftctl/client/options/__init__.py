"""Tests for raftctl.client.options."""
