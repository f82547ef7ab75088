"""Progress-based timeouts, which tell slow transfers from stalled ones regardless of size or total duration.

Code calls ``record_progress`` whenever it has received, verified or synced some bytes. A context variable propagates
this, even from a thread, to the enclosing ``MonitoredTask`` and to every task waiting on it. Between nodes, progress
travels as empty keepalive messages (``with_keepalives``).

For example, a client uploads a blob to n1, which replicates it to n2. While n2 syncs the file, it sends keepalives to
n1. As a result n1 does not start another replica, and its own keepalives stop the client from timing out.

A deadline would assume a minimum throughput, and a transfer that misses it once would miss it on every retry.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextlib import aclosing, contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Generic, TypeVar

from raftd.base.cancellation import cancel_and_wait

T = TypeVar("T")

KEEPALIVE_S = 0.25
"""The interval between keepalives while an RPC is making progress."""

_current: ContextVar[_Progress | None] = ContextVar("progress", default=None)


def record_progress() -> None:
    """Record progress for the current task. Thread-safe."""
    if (progress := _current.get()) is not None:
        progress.record()


class _Progress:
    """When a task last made progress, and the tasks waiting on it.

    This lives in the task's context, so it must not reference the task. The cycle would retain the result, such as each
    downloaded frame, until the next garbage collection, which is triggered by object count rather than size.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.last_progress_s = now_s()
        self.waiters: list[_Progress] = []

    def record(self) -> None:
        self.last_progress_s = self._now_s()
        for waiter in self.waiters:
            waiter.record()


class MonitoredTask(Generic[T]):
    """Runs a coroutine as an asyncio task and tracks its progress."""

    def __init__(self, coro: Coroutine[Any, Any, T]) -> None:
        self._loop = asyncio.get_running_loop()
        self._progress = _Progress(self._loop.time)
        self.add_waiter()
        context = copy_context()
        context.run(_current.set, self._progress)
        # Awaited by the owner, through ``task``.
        self.task = self._loop.create_task(coro, context=context)

    def add_waiter(self) -> None:
        """Propagate this task's progress to the calling task."""
        if (waiter := _current.get()) is not None:
            self._progress.waiters.append(waiter)

    @property
    def last_progress_s(self) -> float:
        """The event loop time of the last progress; initially the start time."""
        return self._progress.last_progress_s

    @property
    def idle_s(self) -> float:
        """The time since ``last_progress_s``."""
        return self._loop.time() - self.last_progress_s

    async def wait(self, timeout_s: float) -> bool:
        """Wait up to ``timeout_s``, and return whether the task is done."""
        await asyncio.wait([self.task], timeout=timeout_s)
        return self.task.done()

    async def stop(self) -> None:
        """Cancel the task and wait for its cleanup, discarding the result."""
        await cancel_and_wait(self.task)


class SharedProgress:
    """Shares progress among all transfers on the same connection.

    They block each other: at 2 Mbit/s, a new transfer's first frame can sit in the socket buffer for 10 seconds.
    """

    def __init__(self) -> None:
        self._waiters: dict[str, list[_Progress | None]] = {}

    @contextmanager
    def join(self, connection: str) -> Iterator[Callable[[], None]]:
        """Add the current task for the duration of the block. Yield a callback that records progress for all tasks."""
        waiters = self._waiters.setdefault(connection, [])
        waiters.append(current := _current.get())
        try:
            yield partial(self._record, waiters)
        finally:
            waiters.remove(current)
            if not waiters:
                del self._waiters[connection]

    @staticmethod
    def _record(waiters: list[_Progress | None]) -> None:
        for waiter in filter(None, waiters):
            waiter.record()


async def with_stall_timeout(coro: Coroutine[Any, Any, T], timeout_s: float) -> T:
    """Await a coroutine. Raises ``TimeoutError`` if it makes no progress for ``timeout_s``."""
    monitor = MonitoredTask(coro)
    try:
        while not await monitor.wait(timeout_s / 4):
            if monitor.idle_s >= timeout_s:
                raise TimeoutError
        return monitor.task.result()
    finally:
        await monitor.stop()


async def with_keepalives(responses: AsyncGenerator[T, None], keepalive: T) -> AsyncGenerator[T, None]:
    """Yield an RPC's responses, inserting ``keepalive`` while the next one is slow but making progress."""

    async def next_response() -> T | None:
        return await anext(responses, None)

    async with aclosing(responses):
        while True:
            step = MonitoredTask(next_response())
            reported_s = step.last_progress_s
            try:
                while not await step.wait(KEEPALIVE_S):
                    if step.last_progress_s != reported_s:
                        reported_s = step.last_progress_s
                        yield keepalive
            finally:
                await step.stop()
            if (response := step.task.result()) is None:
                return
            yield response
