"""Fixtures for tests that run a real executor."""

from tests.raftd.executor.process_fixtures import _check_process_leaks, process_tree

__all__ = ["_check_process_leaks", "process_tree"]
