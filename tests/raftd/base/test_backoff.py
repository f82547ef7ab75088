"""Tests for retry backoff."""

from __future__ import annotations

from raftd.base.backoff import ExponentialBackoff


def test_delay_doubles_up_to_limit_until_reset() -> None:
    backoff = ExponentialBackoff(initial=1, maximum=5)
    assert [backoff.next_delay() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_delay() == 1
