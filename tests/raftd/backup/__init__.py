"""Tests of raftd.backup."""
