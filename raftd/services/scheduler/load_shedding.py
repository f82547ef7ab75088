"""Limits the submitted tasks that the leader has in flight.

One request can create one task or 20,000, so counting requests would not protect it. Requests wait briefly in FIFO
order before they are rejected. Otherwise the admitted clients would resubmit while the others back off, and starve
them.
"""

from __future__ import annotations

import asyncio

from raftd.errors import Overloaded
from raftd.rpc.grpc_status import Context, remaining_s

MAX_SMALL_TASKS = 32
"""Requests with more tasks are bulk requests. Each class has its own limiter, so neither can starve the other."""

MAX_TASKS_IN_FLIGHT = 1_000
"""Per limiter. Two of the SDK's batches fit, so that one is validated while the other is replicated."""

MAX_WAIT_S = 2.0


class TaskLimiter:
    """Admits requests in FIFO order while fewer than ``MAX_TASKS_IN_FLIGHT`` tasks are in flight.

    A request's own size does not affect its admission, so the last one admitted may exceed the limit.
    """

    def __init__(self) -> None:
        self._task_count = 0
        self._waiter_count = 0
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    @property
    def is_full(self) -> bool:
        """Whether a request would have to wait."""
        return self._waiter_count > 0 or self._task_count >= MAX_TASKS_IN_FLIGHT

    async def acquire(self, task_count: int, context: Context) -> None:
        """Wait for admission. Raises ``Overloaded`` after ``MAX_WAIT_S``, or half of the RPC's remaining time."""
        if self.is_full:
            await self._wait(min(MAX_WAIT_S, remaining_s(context) / 2))
        self._task_count += task_count

    def release(self, task_count: int) -> None:
        """Stop counting an admitted request's tasks."""
        self._task_count -= task_count
        if self._waiter_count:
            self._released.set()

    async def _wait(self, timeout_s: float) -> None:
        self._waiter_count += 1
        try:
            async with asyncio.timeout(timeout_s), self._queue:
                while self._task_count >= MAX_TASKS_IN_FLIGHT:
                    self._released.clear()
                    await self._released.wait()
        except TimeoutError:
            raise Overloaded(
                "the leader is overloaded: too many tasks are being submitted", hint="retry shortly"
            ) from None
        finally:
            self._waiter_count -= 1
