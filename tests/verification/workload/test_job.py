"""Tests for the job workload's task graph."""

from __future__ import annotations

from tests.verification.workload.job import WIDTH, build_diamonds


def test_build_diamonds_connects_consecutive_layers() -> None:
    """A diamond fans out from one task to WIDTH tasks and joins in one, which is the top of the next diamond."""
    dependencies = build_diamonds(1_000)
    assert len(dependencies) == 1_000

    top, bottom = 0, WIDTH + 1
    middle = tuple(range(top + 1, bottom))
    assert dependencies[top] == ()
    assert dependencies[middle[0]] == (top,)
    assert dependencies[bottom] == middle
    assert dependencies[bottom + 1] == (bottom,)

    last_bottom = 999  # each diamond adds WIDTH + 1 = 9 tasks
    assert dependencies[last_bottom] == tuple(range(last_bottom - WIDTH, last_bottom))
