"""Tests of raftd."""
