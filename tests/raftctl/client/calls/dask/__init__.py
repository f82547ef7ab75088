"""Tests for raftctl.client.calls.dask."""
