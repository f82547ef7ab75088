"""Tests of raftctl.client.checkpoints."""
