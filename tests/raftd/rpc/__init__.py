"""Tests for raftd.rpc."""
