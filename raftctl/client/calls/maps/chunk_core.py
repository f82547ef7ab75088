"""Sans-I/O policy for adaptively grouping ``map`` calls into *chunks* that share a task.

A task costs the cluster up to 10 ms of CPU time unless its commits are batched. The first calls run individually to
measure the function; if it is fast, the rest are chunked. A chunk that hits a slow call or runs too long returns its
unstarted calls for redistribution.

Slow calls tend to be adjacent in the input, so calls are striped round-robin across `STRIPE_WIDTH` chunks.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Generic, TypeVar

C = TypeVar("C")

STRIPE_WIDTH = 32
SHORT_CALL_S = 0.02  # longer calls are not chunked
TARGET_CHUNK_S = 0.1  # ten times the per-task overhead
MAX_CHUNK_SIZE = 128  # small arguments and results then still fit inline, without blobs
WINDOW = 128  # the limit on in-flight tasks while calls are short

WINDOW_DOUBLING_S = 0.1
"""The window doubles at this interval until a short call finishes, so slow calls soon reach the cluster and can outlive
the program. Sending everything up front would prevent chunking whenever an interpreter starts slowly.
"""

STARTUP_S = 10.0
"""How long interpreters may take for their imports and initializer before a map's calls count as slow."""


class ChunkSizer:
    """Estimates how many calls to one function should share a task.

    Attributes:
        size: the estimate. It is 1 until the function is known to be fast.
    """

    def __init__(self) -> None:
        self.size = 1
        self._max_size = sys.maxsize  # twice what a chunk managed to run; large results can limit this
        # Recent per-call durations. The minimum is used, because a busy machine inflates some samples.
        self._durations_s: deque[float] = deque(maxlen=6)

    def record(self, mean_call_s: float, ran_count: int, *, was_cut_short: bool) -> None:
        """Update the estimate from a task that ran `ran_count` calls."""
        self._durations_s.append(max(mean_call_s, TARGET_CHUNK_S / MAX_CHUNK_SIZE))
        call_s = min(self._durations_s)
        best_size = int(TARGET_CHUNK_S / call_s) if call_s < SHORT_CALL_S else 1
        self._max_size = 2 * ran_count if was_cut_short else max(self._max_size, 2 * ran_count)
        self.size = min(best_size, self._max_size)


class ChunkCore(Generic[C]):
    """Groups the calls of one ``map`` into chunks.

    Args:
        max_in_flight: the client's limit on in-flight tasks.

    Attributes:
        pending: calls not yet assigned to a task. Any thread may append to it.
        is_flushed: whether ``map`` has added all its calls, so that partial chunks need not wait.
        due_s: when to call `take_chunks` again if calls are pending or expected.
    """

    def __init__(self, max_in_flight: int) -> None:
        self.pending: deque[C] = deque()
        self.is_flushed = False
        self.due_s = math.inf
        self._sizer = ChunkSizer()
        self._max_in_flight = max_in_flight
        self._width = min(STRIPE_WIDTH, max_in_flight)
        self._window = self._width
        self._is_measuring = True  # until the first calls finish or `WINDOW_DOUBLING_S` elapses
        self._in_flight = 0  # unfinished tasks
        self._finished_count = 0
        self._failed_calls: list[C] = []  # from crashed or failed chunks; retried individually

    @property
    def is_ready(self) -> bool:
        """Whether the window is open and enough calls are pending."""
        min_pending = 1 if self.is_flushed or self._sizer.size == 1 else self._sizer.size * self._width
        return self._in_flight < self._window and len(self.pending) >= min_pending

    def awaits_startup(self, age_s: float, are_running: Iterable[bool]) -> bool:
        """Return whether the calls may yet prove short, and a larger window would not use more slots.

        One slow result proves nothing, because each interpreter's first call includes its imports.

        Args:
            age_s: the time since the map began.
            are_running: for each unfinished task, whether it has started.
        """
        is_measured = self._sizer.size > 1 or self._finished_count >= STRIPE_WIDTH
        return not is_measured and age_s < STARTUP_S and 2 * sum(are_running) < self._window

    def take_chunks(self, now_s: float, *, may_grow: bool) -> list[list[C]]:
        """Return the chunks to send now. The caller must report each one to `on_finished`.

        Args:
            may_grow: whether to double the window if that is due.
        """
        is_due = now_s >= self.due_s
        if is_due and may_grow:
            self._is_measuring = False
            self._window = min(2 * max(self._window, self._width), self._max_in_flight)
        if is_due or self.due_s == math.inf:
            self.due_s = now_s + WINDOW_DOUBLING_S
        chunks, self._failed_calls = [[call] for call in self._failed_calls], []
        self._in_flight += len(chunks)
        # Do not wait for full chunks if the input is slow.
        while self.is_ready or (is_due and self.pending and self._in_flight < self._window):
            call_count = min(self._sizer.size * self._width, len(self.pending))
            calls = [self.pending.popleft() for _ in range(call_count)]
            count = min(self._width, len(calls))
            # Later calls are often slower, so the chunks that contain the last ones take the free slots first.
            order = range(count) if count == len(calls) else reversed(range(len(calls) - count, len(calls)))
            chunks += [calls[position % count :: count] for position in order]
            self._in_flight += count
        return chunks

    def on_finished(self, ran_count: int, elapsed_s: float, remaining: Sequence[C] = ()) -> None:
        """Handle a finished task. If it reported no calls, they are retried individually.

        Args:
            ran_count: the number of calls that it measured.
            elapsed_s: their total duration.
            remaining: the calls to resend.
        """
        self._in_flight -= 1
        self._finished_count += 1
        if not ran_count:
            self._failed_calls += remaining
            return
        self.pending.extendleft(reversed(remaining))
        self._sizer.record(elapsed_s / ran_count, ran_count, was_cut_short=bool(remaining))
        if self._sizer.size > 1:
            # Wait for the first calls to finish, or some slots would receive two chunks while others go idle.
            self._window = 1 if self._is_measuring and self._in_flight else min(WINDOW, self._max_in_flight)
        self._is_measuring &= self._in_flight > 0
