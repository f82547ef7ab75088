"""Tests of raftctl.client.routing."""
