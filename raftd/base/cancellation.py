"""Cancellation of an operation whose result is no longer worth waiting for."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from typing import Any, TypeVar

T = TypeVar("T")


async def run_until(operation: Awaitable[T], interrupt: Awaitable[object]) -> T | None:
    """Return the operation's result, or None if ``interrupt`` finishes first. Whichever is pending is cancelled."""
    # Awaited or cancelled below.
    task, interrupted = asyncio.ensure_future(operation), asyncio.ensure_future(interrupt)
    try:
        await asyncio.wait((task, interrupted), return_when=asyncio.FIRST_COMPLETED)
        return task.result() if task.done() else None
    finally:
        task.cancel()
        interrupted.cancel()


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks and wait for their cleanup, discarding results and errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@asynccontextmanager
async def task_group() -> AsyncIterator[asyncio.TaskGroup]:
    """Like ``asyncio.TaskGroup``, but raise the first error instead of an ``ExceptionGroup``.

    This avoids ``except*`` because Python 3.11.2 (Debian 12) rewraps exceptions raised from such a handler.
    """
    parent = asyncio.current_task()
    assert parent is not None
    cancel_count = parent.cancelling()
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except BaseExceptionGroup as failures:
        # If a task fails after the block has ended, older versions leave the parent marked as cancelled. Its
        # ``asyncio.timeout`` blocks would then raise ``CancelledError`` instead of ``TimeoutError``.
        if sys.version_info < (3, 13) and parent.cancelling() > cancel_count:
            parent.uncancel()
        error: BaseException = failures
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from None
