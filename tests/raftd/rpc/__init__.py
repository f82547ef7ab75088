"""Tests of raftd.rpc."""
