"""Sans-I/O policy for grouping a Dask graph's short tasks into *batches* that share a cluster task.

A batch is what ``map`` calls a chunk, a word that Dask uses for arrays. Unlike a map, a graph mixes functions, so each
key prefix has its own `ChunkSizer`. Its intermediate results also occupy the client's memory, so only one batch per
slot is in flight, and tasks keep Dask's depth-first order.
"""

from __future__ import annotations

import heapq
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from raftctl.calls.maps.chunk_core import ChunkSizer
from raftd.spec.limits import MAX_PAYLOAD_BYTES

C = TypeVar("C")

MAX_BATCH_SIZE = 128  # small arguments and results then still fit inline, without blobs
MAX_BATCH_BYTES = 4 * MAX_PAYLOAD_BYTES
"""The limit on a batch's pickled calls."""
MAX_RESULT_BYTES = 1024 * 1024
"""The limit on its expected results. The node stops one that exceeds ``wrappers.chunks.RESULTS_BYTES``."""


@dataclass(frozen=True, order=True, slots=True)
class ReadyTask(Generic[C]):
    """A graph task whose inputs are available.

    Attributes:
        rank: the lowest runs first.
        index: its position in the graph, which usually lists tasks as the program created them.
    """

    rank: int
    index: int = field(compare=False)
    prefix: str = field(compare=False)
    call: C = field(compare=False)


class BatchCore(Generic[C]):
    """Groups the ready tasks of one graph into batches.

    Args:
        slot_count: the limit on in-flight batches. The attribute can be changed at any time.
        measure_bytes: returns a call's pickled size. Only called for short tasks that are about to be sent.
    """

    def __init__(self, slot_count: int, measure_bytes: Callable[[C], int]) -> None:
        self.slot_count = slot_count
        self._measure_bytes = measure_bytes
        self._ready: list[ReadyTask[C]] = []  # a heap
        self._lowest_rank = 0
        self._planned: deque[list[ReadyTask[C]]] = deque()  # batches that wait for a slot
        self._in_flight = 0
        self._sizers: defaultdict[str, ChunkSizer] = defaultdict(ChunkSizer)
        # These run alone, so that inputs that they share are uploaded only once.
        self._large_prefixes: set[str] = set()
        self._result_bytes: dict[str, int] = {}  # per task, in each prefix's latest batch

    def add(self, calls: Sequence[tuple[int, str, C]]) -> None:
        """Queue ``(index, key prefix, call)`` tuples ahead of earlier ones, because running them frees their inputs."""
        self._lowest_rank -= len(calls)
        for rank, (index, prefix, call) in enumerate(calls, self._lowest_rank):
            heapq.heappush(self._ready, ReadyTask(rank, index, prefix, call))

    def take_batch(self) -> list[ReadyTask[C]] | None:
        """Return the next batch, if there is one and a slot is free. The caller must report it to `on_finished`."""
        if self._in_flight >= self.slot_count or not (self._planned or self._ready):
            return None
        if not self._planned:
            self._planned.extend(self._stripe_short_tasks() or [[heapq.heappop(self._ready)]])
        self._in_flight += 1
        return self._planned.popleft()

    def on_finished(
        self, batch: Sequence[ReadyTask[C]], durations_s: Sequence[float], result_bytes: int = 0
    ) -> None:
        """Handle a finished batch, and requeue the tasks that it did not start.

        Args:
            durations_s: one for each task that ran. If there are none, the tasks are retried individually.
            result_bytes: the size of all their results.
        """
        self._in_flight -= 1
        if not durations_s:
            self._planned.extend([task] for task in batch)
            return
        unstarted = batch[len(durations_s) :]
        for task in unstarted:
            heapq.heappush(self._ready, task)
        samples: defaultdict[str, list[float]] = defaultdict(list)
        for task, duration_s in zip(batch, durations_s, strict=False):
            samples[task.prefix].append(duration_s)
        for prefix, samples_s in samples.items():
            mean_s = sum(samples_s) / len(samples_s)
            self._sizers[prefix].record(mean_s, len(durations_s), was_cut_short=bool(unstarted))
            self._result_bytes[prefix] = result_bytes // len(durations_s)

    def _stripe_short_tasks(self) -> list[list[ReadyTask[C]]]:
        """Distribute the leading short tasks round-robin over one batch per slot."""
        tasks: list[ReadyTask[C]] = []
        max_size = MAX_BATCH_SIZE
        while self._ready:
            max_size = min(max_size, self._max_batch_size(self._ready[0]))
            if max_size == 1 or len(tasks) >= max_size * self.slot_count:
                break
            tasks.append(heapq.heappop(self._ready))
        # Unexpectedly slow tasks tend to be adjacent in the program. Dask's order would shuffle them into one batch.
        tasks.sort(key=lambda task: task.index)
        batch_count = min(self.slot_count, len(tasks))
        return sorted(sorted(tasks[slot::batch_count]) for slot in range(batch_count))

    def _max_batch_size(self, task: ReadyTask[C]) -> int:
        """Return the size of the largest batch that a task may join."""
        size = self._sizers[task.prefix].size
        if result_bytes := self._result_bytes.get(task.prefix):
            size = min(size, MAX_RESULT_BYTES // result_bytes)
        if size <= 1 or task.prefix in self._large_prefixes:
            return 1
        call_bytes = self._measure_bytes(task.call)
        if call_bytes > MAX_PAYLOAD_BYTES:
            self._large_prefixes.add(task.prefix)
            return 1
        return min(size, MAX_BATCH_BYTES // call_bytes)
