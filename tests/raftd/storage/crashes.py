"""Enumerates the disk states that a crash can leave."""

from __future__ import annotations

import random
from collections.abc import Iterator

from tests.verification.sim.disk import Choose

MAX_EXHAUSTIVE = 8
RANDOM_TRIES = 40


def surviving_sectors(pending: int, seed: int) -> Iterator[Choose]:
    """Yield subsets of the unsynced sectors that survive a crash: all if there are few, otherwise a sample."""
    if pending <= MAX_EXHAUSTIVE:
        for mask in range(1 << pending):
            yield {sector for sector in range(pending) if mask >> sector & 1}.__contains__
        return
    yield lambda _: False
    yield lambda _: True
    for sector in range(min(pending, 16)):
        yield {sector}.__contains__
        yield (set(range(pending)) - {sector}).__contains__
    for number in range(RANDOM_TRIES):
        source = random.Random(f"{seed}.{number}")
        yield {sector for sector in range(pending) if source.random() < 0.5}.__contains__
