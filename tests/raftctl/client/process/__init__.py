"""Tests of raftctl.client.process."""
