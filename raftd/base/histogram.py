"""A low-overhead histogram for node metrics."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

LATENCY_BUCKETS_S = tuple(0.0005 * 2**power for power in range(15))
"""Exponential buckets for disk and network latency, from 0.5 ms to 8 s."""


class Histogram:
    """A fixed-bucket histogram. Safe for one writer thread and concurrent readers.

    The ``prometheus_client`` histogram is several times slower per observation, and that library is only imported when
    metrics are enabled.

    Args:
        bounds: inclusive upper bucket bounds, in ascending order. An overflow bucket is added.

    Attributes:
        counts: the number of observations per bucket.
        total: the sum of all observations.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.total = 0.0

    def add(self, value: float) -> None:
        """Record an observation."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value
