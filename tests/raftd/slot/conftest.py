"""These tests run a real executor, so they have the fixtures of its tests."""

from tests.raftd.executor.conftest import _no_process_is_left, family

__all__ = ["_no_process_is_left", "family"]
