"""Records which OOM kills occur while a task runs. ``raftd.executor.oom_monitor`` draws the conclusions."""

from __future__ import annotations

import math
import time
from contextlib import suppress

from raftd.base import capacity

VICTIM_WAIT_MS = 1_000
"""How long a slot delays a success after an OOM kill, so that a victim in another slot is reported first."""

MAX_READING_AGE_S = 0.005


class OomKillCounter:
    """Reads the kernel's OOM kill counter. Back-to-back programs share the reading between them."""

    def __init__(self) -> None:
        self._count: int | None = None
        self._start_count: int | None = None
        self._read_at_s = -math.inf

    def start(self) -> None:
        """Mark the start of a program."""
        if time.monotonic() - self._read_at_s > MAX_READING_AGE_S:
            self._read()
        self._start_count = self._count

    def finish(self) -> tuple[int, int] | None:
        """Return the counter's values at ``start`` and now, or None if there was no kill in between."""
        self._read()
        if self._start_count is None or self._count is None or self._count <= self._start_count:
            return None
        return self._start_count, self._count

    def _read(self) -> None:
        with suppress(OSError):  # out of descriptors or memory; the next reading sees any kill
            self._count, self._read_at_s = capacity.count_oom_kills(), time.monotonic()
