"""Tests of raftctl.client.submit."""
