"""Tells slow work from stalled work. No limit on a transfer depends on its size or on its total time.

Code that has received, verified or synced some bytes calls ``record_progress``. A context variable carries this to the
``MonitoredTask`` work of which that code is a part, also from a thread, and to all work that waits for it. Between nodes, an
empty message carries it (``with_keepalives``).

For example, a client stores a blob through n1, which sends it to n2. While n2 syncs the file, it reports to n1. So n1
starts no further copy, and reports to the client, which goes on waiting.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextlib import aclosing, contextmanager
from contextvars import ContextVar, copy_context
from typing import Any, Generic, TypeVar

T = TypeVar("T")

KEEPALIVE_S = 0.25
"""How often a node tells a caller about progress."""

_current: ContextVar[_Progress | None] = ContextVar("progress", default=None)


def record_progress() -> None:
    """Note that the current work has moved on. Any thread may call this."""
    if (progress := _current.get()) is not None:
        progress.record()


class _Progress:
    """When some work has last moved on, and which other work waits for it.

    It is in the context of the work's task, so it must not refer to the task. That cycle would keep the result, such as
    each frame of a download, until the next garbage collection. The collector counts objects, and not their bytes.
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
    """Runs work in a task, and knows when it has last made progress."""

    def __init__(self, coro: Coroutine[Any, Any, T]) -> None:
        self._loop = asyncio.get_running_loop()
        self._progress = _Progress(self._loop.time)
        self.share()
        context = copy_context()
        context.run(_current.set, self._progress)
        self.task = self._loop.create_task(coro, context=context)

    def share(self) -> None:
        """Let the progress of this work count for the current work, too."""
        if (waiter := _current.get()) is not None:
            self._progress.waiters.append(waiter)

    @property
    def last_progress_s(self) -> float:
        """The event loop's time of the last progress, or of the start."""
        return self._progress.last_progress_s

    @property
    def idle_s(self) -> float:
        """The time since the last progress, or since the start."""
        return self._loop.time() - self.last_progress_s

    async def wait(self, timeout_s: float) -> bool:
        """Wait for at most this long. Return whether the work has ended."""
        await asyncio.wait([self.task], timeout=timeout_s)
        return self.task.done()

    async def stop(self) -> None:
        """Cancel the work if it has not ended, and wait until it has cleaned up. Its result is not needed."""
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


class SharedProgress:
    """Lets the progress of one transfer count for all others on the same connection.

    They wait for each other: at 2 Mbit/s, the first frame of a new one can wait 10 seconds in the buffer of the socket.
    """

    def __init__(self) -> None:
        self._waiters: list[_Progress | None] = []

    @contextmanager
    def join(self) -> Iterator[Callable[[], None]]:
        """Let the current work take part within the block. Yield the function that notes progress for all."""
        self._waiters.append(current := _current.get())
        try:
            yield self._record
        finally:
            self._waiters.remove(current)

    def _record(self) -> None:
        for waiter in filter(None, self._waiters):
            waiter.record()


async def with_stall_timeout(coro: Coroutine[Any, Any, T], timeout_s: float) -> T:
    """Return the result of some work. Raises ``TimeoutError`` if it makes no progress for ``timeout_s`` seconds."""
    monitor = MonitoredTask(coro)
    try:
        while not await monitor.wait(timeout_s / 4):
            if monitor.idle_s >= timeout_s:
                raise TimeoutError
        return monitor.task.result()
    finally:
        await monitor.stop()


async def with_keepalives(responses: AsyncGenerator[T, None], keepalive: T) -> AsyncGenerator[T, None]:
    """Yield the answers to a call. While the next one takes long but makes progress, yield ``keepalive``."""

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
