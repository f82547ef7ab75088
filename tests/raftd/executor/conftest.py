"""Fixtures for tests that run a real executor."""

from tests.raftd.executor.process_fixtures import _no_process_is_left, family

__all__ = ["_no_process_is_left", "family"]
