"""Tests for raftd.rpc.authentication."""
