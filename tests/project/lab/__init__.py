"""Tests of the Raft lab (docs/lab)."""
