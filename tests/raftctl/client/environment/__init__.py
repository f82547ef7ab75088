"""Tests of raftctl.client.environment."""
