"""Fixtures for the files of a local cluster."""

from tests.raftctl.cluster.conftest import directory, raftctl, stopped

__all__ = ["directory", "raftctl", "stopped"]
