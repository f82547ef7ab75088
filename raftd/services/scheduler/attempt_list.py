"""The ``ListAttempts`` RPC: a columnar export of all attempts, for clients that display cluster history.

It iterates over a frozen view of the task table and yields to the event loop between chunks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.model import Attempt, Task
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.tables import as_task
from raftd.scheduler.state.wall_clock import WallClock

ATTEMPTS_PER_MESSAGE = 5_000

_COLUMNS = (
    "task_ids", "numbers", "nodes", "slots", "started_at_ms", "finished_at_ms", "outcomes", "job_ids",
    "array_indexes", "names",
)  # fmt: skip
"""The columns of ``ListAttemptsResponse``, in row order."""


async def list_attempts(state: State) -> AsyncIterator[pb.ListAttemptsResponse]:
    """Stream all started attempts in task order."""
    rows, next_index = _BatchBuilder(state.wall_clock), state.applied_index + 1
    for chunk in state.tasks.freeze():
        for record in chunk.values():
            task = as_task(record)
            for attempt in task.attempts:
                rows.add(task, attempt)
        if len(rows) >= ATTEMPTS_PER_MESSAGE:
            yield rows.flush(next_index)
        await asyncio.sleep(0)
    yield rows.flush(next_index)


class _BatchBuilder:
    """Accumulates rows for the next response. ``wall_clock`` converts cluster time to wall-clock time."""

    def __init__(self, wall_clock: WallClock) -> None:
        self._wall_clock = wall_clock
        self._rows: list[tuple[int, ...]] = []
        self._strings: dict[str, int] = {}
        """Maps each string to its index in the string table, which the client builds incrementally."""
        self._sent_count = 0

    def __len__(self) -> int:
        return len(self._rows)

    def flush(self, next_index: int) -> pb.ListAttemptsResponse:
        """Return the accumulated rows as a response and start a new batch."""
        columns = dict(zip(_COLUMNS, zip(*self._rows, strict=True), strict=False))
        new_strings = list(self._strings)[self._sent_count :]
        self._rows, self._sent_count = [], len(self._strings)
        return pb.ListAttemptsResponse(**columns, new_strings=new_strings, next_index=next_index)

    def add(self, task: Task, attempt: Attempt) -> None:
        """Add an attempt, unless it never started because it is still prefetched or was retracted."""
        started_ms, finished_ms = attempt.started_at_ms or attempt.occupied_at_ms, attempt.finished_at_ms
        if not started_ms:
            return
        to_wall_ms, strings = self._wall_clock.wall_ms, self._strings
        finished_at_ms = to_wall_ms(finished_ms)
        self._rows.append(
            (
                task.id,
                attempt.number,
                strings.setdefault(attempt.node, len(strings)),
                attempt.slot,
                # Derive the start from the end, so that clock skew between leaders cannot distort the duration.
                finished_at_ms - (finished_ms - started_ms) if finished_ms else to_wall_ms(started_ms),
                finished_at_ms,
                attempt.outcome or 0,
                task.job_id or 0,
                -1 if task.array_index is None else task.array_index,
                strings.setdefault(task.spec.name or task.spec.kind, len(strings)),
            )
        )
