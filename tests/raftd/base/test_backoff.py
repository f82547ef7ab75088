"""Tests for retry backoff."""

from __future__ import annotations

from raftd.base.backoff import ExponentialBackoff


def test_a_pause_doubles_up_to_its_limit_until_it_is_reset() -> None:
    pause = ExponentialBackoff(1, 5)
    assert [pause.next_delay() for _ in range(5)] == [1, 2, 4, 5, 5]
    pause.reset()
    assert pause.next_delay() == 1
