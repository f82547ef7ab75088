"""Which calls of a ``map`` share a task, as a pure core. The calls of one task are a *chunk*.

A task costs the cluster up to 10 ms of CPU time if it shares its commits with no others. The first calls are single
tasks, and measure the function. If it is quick, the others go out in chunks. A chunk that meets a slow call or takes
too long returns the calls that it has not started, and they are divided again.

Slow calls are often neighbours in the input. So calls are dealt to `STRIPE_WIDTH` chunks in turn, like cards.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Sequence
from typing import Generic, TypeVar

C = TypeVar("C")

STRIPE_WIDTH = 32
SHORT_CALL_S = 0.02  # longer calls stay single
TARGET_CHUNK_S = 0.1  # how long a chunk should run: ten times the cost of its task
MAX_CHUNK_SIZE = 128  # the most calls in a chunk; with small arguments and results, it then needs no blobs
WINDOW = 128  # while calls are quick, further ones wait until fewer tasks than this are open

WINDOW_DOUBLING_S = 0.1
"""The window doubles at this interval, until a quick call ends. So slow calls soon reach the cluster, and survive the
program. If all went out at once, an interpreter that starts slowly would prevent chunks."""


class ChunkCore(Generic[C]):
    """Divides the calls of one ``map`` into chunks.

    Args:
        max_in_flight: how many tasks the client lets into the cluster at a time.

    Attributes:
        waiting: the calls that have no task. Any thread may append to it.
        is_flushed: whether ``map`` has added its calls, so that it is useless to wait for more.
        due_s: when `take_chunks` must be called again if calls wait, or may come.
    """

    def __init__(self, max_in_flight: int) -> None:
        self.pending: deque[C] = deque()
        self.is_flushed = False
        self.due_s = math.inf
        self._size = 1
        self._max_size = sys.maxsize  # twice what a chunk could run, for example because of large results
        self._max_in_flight = max_in_flight
        self._width = min(STRIPE_WIDTH, max_in_flight)
        self._window = self._width
        # The time of a call in the last tasks. The shortest counts, because a busy machine interrupts some of them.
        self._durations_s: deque[float] = deque(maxlen=6)
        self._is_measuring = True  # until the first calls have ended, or `WINDOW_DOUBLING_S` has passed
        self._in_flight = 0  # tasks that have not ended
        self._failed_calls: list[C] = []  # the calls of chunks that have crashed or failed

    @property
    def is_ready(self) -> bool:
        """Whether there is room for further tasks, and enough calls wait."""
        min_pending = 1 if self.is_flushed or self._size == 1 else self._size * self._width
        return self._in_flight < self._window and len(self.pending) >= min_pending

    def take_chunks(self, now_s: float, *, is_reachable: bool) -> list[list[C]]:
        """Return the chunks to send now. Call `on_finished` for each of them.

        Args:
            is_reachable: whether the cluster has accepted a task. Until then, more tasks would only wait here.
        """
        is_due = now_s >= self.due_s
        if is_due and is_reachable:
            self._is_measuring = False
            self._window = min(2 * max(self._window, self._width), self._max_in_flight)
        if is_due or self.due_s == math.inf:
            self.due_s = now_s + WINDOW_DOUBLING_S
        chunks, self._failed_calls = [[call] for call in self._failed_calls], []
        self._in_flight += len(chunks)
        # If the input comes slowly, do not wait for full chunks.
        while self.is_ready or (is_due and self.pending and self._in_flight < self._window):
            calls = [self.pending.popleft() for _ in range(min(self._size * self._width, len(self.pending)))]
            count = min(self._width, len(calls))
            # Calls often get slower towards the end. So the chunks with the last ones go first, and get the free slots.
            order = range(count) if count == len(calls) else reversed(range(len(calls) - count, len(calls)))
            chunks += [calls[position % count :: count] for position in order]
            self._in_flight += count
        return chunks

    def on_finished(self, ran_count: int, elapsed_s: float, remaining: Sequence[C] = ()) -> None:
        """Handle the end of a task. If it reports on none of its calls, the rest goes out singly.

        Args:
            ran_count: how many calls it has measured.
            took_s: how long these took together.
            rest: its calls that must be sent again.
        """
        self._in_flight -= 1
        if not ran_count:
            self._failed_calls += remaining
            return
        self.pending.extendleft(reversed(remaining))
        self._durations_s.append(max(elapsed_s / ran_count, TARGET_CHUNK_S / MAX_CHUNK_SIZE))
        call_s = min(self._durations_s)
        best_size = int(TARGET_CHUNK_S / call_s) if call_s < SHORT_CALL_S else 1
        if best_size > 1:
            # Let the first calls end. Otherwise, some slots would get two chunks while others soon have none.
            self._window = 1 if self._is_measuring and self._in_flight else min(WINDOW, self._max_in_flight)
        self._max_size = 2 * ran_count if remaining else max(self._max_size, 2 * ran_count)
        self._size = min(best_size, self._max_size)
        self._is_measuring &= self._in_flight > 0
