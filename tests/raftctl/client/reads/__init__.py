"""Tests of raftctl.client.reads."""
