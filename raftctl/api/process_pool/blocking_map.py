"""Submits the items of `Pool.map` and `Pool.starmap`, whose caller waits, so that they can be submitted gradually.

Tiny items cost less than their transport. Two shortcuts reduce that:

- A short map is dominated by the tasks that measure its function. It reuses the previous map's measurement instead.
- A long map is dominated by pickling each item and result. It sends *groups* of items as single calls, which are
  chunked like any other. A group that turns out to be slow returns its unstarted items, which are sent separately.
  So are all items of a group that exceeds the result size limit or runs out of memory.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from types import FunctionType
from typing import Any

from raftctl.api.process_pool.cpython import MapResult
from raftctl.api.process_pool.delivery import Delivery
from raftctl.calls.executor.map_calls import MapCalls
from raftctl.calls.maps.chunk_core import SHORT_CALL_S, TARGET_CHUNK_S, Forecast
from raftctl.calls.maps.fixed_chunks import Row
from raftctl.calls.serialization.parts import PAYLOAD_BYTES
from raftctl.calls.serialization.pickling import function_name
from raftd.calls.wrappers.chunks import EachRowUntilSlow

LONG_MAP_ITEMS = 5_000  # groups do not repay the wait for a shorter map's first results
SAMPLE_ITEMS = 100  # how many results decide whether the items are tiny
SAMPLE_S = 10.0  # how long to wait for them, from the first one
STEP_ITEMS = 500  # sent at a time until then
POLL_S = 0.02

MIN_GROUP_ITEMS = 10
MAX_GROUP_ITEMS = 500
GROUP_BYTES = PAYLOAD_BYTES // 2  # of arguments and results; later items may be larger
GROUPS_PER_CHUNK = 20
CHUNKS_PER_SLOT = 4  # in CPython

MapHistory = dict[tuple[str, object], float]
"""The mean call duration in seconds of each function's previous map, by the function's name and code."""


class BlockingMap:
    """One map, on its caller's thread.

    Args:
        delivery: completes `result`.
        create_calls: `MapCalls`, without its first two arguments.
        count_slots: returns how many calls can run concurrently, or 0 if that is unknown.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        rows: list[Row],
        result: MapResult[Any],
        delivery: Delivery,
        create_calls: Callable[..., MapCalls],
        count_slots: Callable[[], int],
    ) -> None:
        self._function = function
        self._name = function_name(function)
        self._rows = rows
        self._result = result
        self._delivery = delivery
        self._create_calls = create_calls
        self._count_slots = count_slots
        self._senders: list[MapCalls] = []

    def run(self, chunksize: int | None, history: MapHistory) -> None:
        """Submit all items and wait for the result. An exception, such as Ctrl-C, cancels the calls.

        Args:
            chunksize: limits the groups. 1 disables both shortcuts.
        """
        try:
            if len(self._rows) >= LONG_MAP_ITEMS and (chunksize is None or chunksize >= MIN_GROUP_ITEMS):
                self._run_long(chunksize)
            elif self._rows:
                self._run_short(MapHistory() if chunksize == 1 else history)
        except BaseException:
            for calls in self._senders:
                calls.interrupt()  # nobody can read the result any more
            raise
        finally:
            for calls in self._senders:
                calls.close()

    def _run_short(self, history: MapHistory) -> None:
        key = self._name, self._function.__code__ if isinstance(self._function, FunctionType) else None
        calls = self._add_sender(self._function, self._delivery, history.pop(key, None))
        self._send(calls, range(len(self._rows)))
        calls.close()
        self._result.wait()
        # Failures have no duration, and neither have the calls that could not be chunked.
        measured_count = sum(chunker.finished_count - chunker.failed_count for chunker in calls.chunkers)
        if measured_count == len(self._rows):
            call_s = sum(chunker.elapsed_s for chunker in calls.chunkers) / measured_count
            if call_s < SHORT_CALL_S:
                history[key] = call_s

    def _run_long(self, chunksize: int | None) -> None:
        calls = self._add_sender(self._function, self._delivery)
        size = self._measure_group_size(calls)
        if size >= MIN_GROUP_ITEMS:
            size = min(size, chunksize or self._default_chunksize())
        rest = range(self._delivery.count, len(self._rows))
        if size < MIN_GROUP_ITEMS:
            self._send(calls, rest)
            calls.close()
            self._result.wait()
            return
        item_s = TARGET_CHUNK_S / calls.chunkers[-1].chunk_size
        calls.close()
        unstarted = self._send_groups(rest, size, item_s)
        # A preempted group looks slow too, so its items are still expected to be tiny.
        calls = self._add_sender(self._function, self._delivery, item_s)
        while not self._wait(POLL_S):
            while unstarted:
                self._send(calls, unstarted.popleft())

    def _default_chunksize(self) -> int:
        """Return CPython's, or 0 if the number of slots is unknown."""
        slot_count = self._count_slots()
        return slot_count and len(self._rows) // (CHUNKS_PER_SLOT * slot_count)

    def _measure_group_size(self, calls: MapCalls) -> int:
        """Send items separately until enough have finished. Return how many fit in a group, or 0 if that is unknown."""
        argument_bytes, deadline_s = 0, math.inf
        while (start := self._delivery.count) < len(self._rows) and time.monotonic() < deadline_s:
            if (count := sum(chunker.finished_count for chunker in calls.chunkers)) >= SAMPLE_ITEMS:
                item_bytes = 1 + argument_bytes // start + self._delivery.result_bytes // count
                item_count = calls.chunkers[-1].chunk_size // GROUPS_PER_CHUNK
                return min(item_count, GROUP_BYTES // item_bytes, MAX_GROUP_ITEMS)
            if count:
                deadline_s = min(deadline_s, time.monotonic() + SAMPLE_S)
            if not any(chunker.needs_client for chunker in calls.chunkers):  # slow calls may find more slots
                argument_bytes += self._send(calls, range(start, start + STEP_ITEMS))
            if not argument_bytes or self._wait(POLL_S):  # not chunked, or aborted
                break
        return 0

    def _send_groups(self, items: range, size: int, item_s: float) -> deque[range]:
        """Send items in groups. Return a queue that receives those that must be sent separately after all."""
        delivery = self._delivery.for_groups(size, len(self._rows))
        calls = self._add_sender(EachRowUntilSlow(self._function, self._name), delivery, size * item_s)
        for start in items[::size]:
            delivery.count = start
            if not calls.try_add((start, self._rows[start : start + size])):  # too large, or not picklable
                delivery.unstarted.append(range(start, items.stop))
                break
        calls.close()
        return delivery.unstarted

    def _add_sender(
        self, function: Callable[..., Any], delivery: Delivery, call_s: float | None = None
    ) -> MapCalls:
        """Return a new `MapCalls`. `call_s` is a call's expected duration, if that is known."""
        forecast = None
        if call_s is not None and (slot_count := self._count_slots()):
            forecast = Forecast(call_s, slot_count)
        self._senders.append(self._create_calls(function, delivery, forecast=forecast))
        return self._senders[-1]

    def _send(self, calls: MapCalls, items: range) -> int:
        """Send items separately, unless the map was aborted. Return the size of their arguments."""
        if self._result.ready():
            return 0
        self._delivery.count = items.start
        return calls.add_all(self._rows[items.start : items.stop])

    def _wait(self, timeout_s: float) -> bool:
        """Return whether the result became ready in time."""
        self._result.wait(timeout_s)
        return self._result.ready()
