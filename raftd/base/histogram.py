"""A histogram that takes little time to fill, for the metrics of a node."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

LATENCY_BUCKETS_S = tuple(0.0005 * 2**power for power in range(15))
"""Limits for the latency of a disk or a network: 0.5 ms to 8 s. Each is twice as high as the one before."""


class Histogram:
    """Counts values by their size. One thread adds values; other threads may read the counts at the same time.

    The histogram of ``prometheus_client`` is not used here because adding a value to it takes several times as long,
    and because a node imports that library only if it has metrics.

    Args:
        limits: the highest value of each bucket, in ascending order. One more bucket is for higher values.

    Attributes:
        counts: how many values are in each bucket.
        total: the sum of all values.
    """

    __slots__ = ("counts", "limits", "total")

    def __init__(self, limits: Sequence[float]) -> None:
        self.limits = tuple(limits)
        self.counts = [0] * (len(self.limits) + 1)
        self.total = 0.0

    def add(self, value: float) -> None:
        """Add a value."""
        self.counts[bisect_left(self.limits, value)] += 1
        self.total += value
