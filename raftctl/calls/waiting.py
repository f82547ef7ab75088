"""Waits for several futures on an event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Any, TypeVar

from raftctl.calls.futures import (
    Future,
    add_inline_callback,
    remove_inline_callback,
)
from raftd import errors

T = TypeVar("T")


async def iter_completed(
    futures: Iterable[Future[T]], timeout_s: float | None = None
) -> AsyncGenerator[Future[T], None]:
    """Yield futures as they complete. Raises WaitTimedOut after `timeout_s` seconds."""
    loop = asyncio.get_running_loop()
    done: deque[Future[T]] = deque()
    wakeup = asyncio.Event()
    pending = set(futures)
    count = len(pending)
    wakeup_pending = False  # whether `wake` is scheduled

    def wake() -> None:
        nonlocal wakeup_pending
        wakeup_pending = False
        wakeup.set()

    def on_done(future: concurrent.futures.Future[T]) -> None:
        nonlocal wakeup_pending
        assert isinstance(future, Future)
        done.append(future)
        if not wakeup_pending:
            wakeup_pending = True
            with contextlib.suppress(RuntimeError):  # the loop is closed, so there is no waiter
                loop.call_soon_threadsafe(wake)

    if not pending:
        return
    for future in pending:
        add_inline_callback(future, on_done)
    del futures, future  # this frame must not keep consumed results alive
    deadline = None if timeout_s is None else loop.time() + timeout_s
    try:
        while pending:
            while not done:
                wakeup.clear()
                try:
                    async with asyncio.timeout_at(deadline):
                        await wakeup.wait()
                except TimeoutError:
                    raise errors.WaitTimedOut(
                        f"{len(pending)} of {count} calls did not finish within {timeout_s:g} s"
                    ) from None
            pending.discard(done[0])
            yield done.popleft()
    finally:
        remove_inline_callback(pending, on_done)


async def wait_all(
    futures: Sequence[Future[Any]], *, return_exceptions: bool, timeout_s: float | None
) -> Sequence[Future[Any]]:
    """Wait for all futures and return them. Without `return_exceptions`, return early with just the first failure."""
    async with contextlib.aclosing(iter_completed(futures, timeout_s)) as done:
        async for future in done:
            if not return_exceptions and (future.cancelled() or future.exception() is not None):
                return (future,)
    return futures


def collect_results(futures: Sequence[Future[Any]], *, return_exceptions: bool) -> list[Any]:
    """Return the results of done futures. Exceptions are raised unless `return_exceptions` is set."""
    return [_outcome(future) if return_exceptions else future.result() for future in futures]


def _outcome(future: Future[Any]) -> Any:
    if future.cancelled():
        return concurrent.futures.CancelledError()
    error = future.exception()
    return future.result() if error is None else error
