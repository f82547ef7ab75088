"""Tests of raftctl.client.stream."""
