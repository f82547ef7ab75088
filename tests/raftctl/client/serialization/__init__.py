"""Tests for raftctl.client.serialization."""
