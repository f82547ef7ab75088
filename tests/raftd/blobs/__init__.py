"""Tests for raftd.blobs."""
