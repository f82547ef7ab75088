"""Tests for raftctl.backends.dask."""
