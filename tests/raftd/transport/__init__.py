"""Tests for raftd.transport: real streams on loopback, and the partition table."""
