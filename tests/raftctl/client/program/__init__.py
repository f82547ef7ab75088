"""Tests of raftctl.client.program."""
