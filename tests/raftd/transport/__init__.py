"""Tests of raftd.transport: real streams on loopback, and the table of partitions."""
