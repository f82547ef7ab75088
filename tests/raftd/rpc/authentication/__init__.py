"""Tests of raftd.rpc.authentication."""
