"""Tests of raftctl.client.blobs."""
