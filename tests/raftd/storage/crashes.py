"""Enumerates the disk states that a crash can leave."""

from __future__ import annotations

import random
from collections.abc import Iterator

from tests.verification.sim.disk import Choose

MAX_EXHAUSTIVE = 8
SAMPLE_COUNT = 40


def _keep(sectors: set[int]) -> Choose:
    return lambda sector: sector in sectors


def surviving_sectors(pending: int, seed: int) -> Iterator[Choose]:
    """Yield subsets of the unsynced sectors that survive a crash: all if there are few, otherwise a sample."""
    if pending <= MAX_EXHAUSTIVE:
        for mask in range(1 << pending):
            yield _keep({sector for sector in range(pending) if mask >> sector & 1})
        return

    yield lambda _: False
    yield lambda _: True
    for sector in range(min(pending, 16)):
        yield _keep({sector})
        yield _keep(set(range(pending)) - {sector})
    for number in range(SAMPLE_COUNT):
        rng = random.Random(f"{seed}.{number}")
        yield _keep({sector for sector in range(pending) if rng.random() < 0.5})
