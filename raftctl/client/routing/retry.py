"""Retries for background operations that have no deadline."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftd.base.backoff import ExponentialBackoff
from raftd.errors import RaftdError

T = TypeVar("T")

INITIAL_BACKOFF_S = 0.1
MAX_BACKOFF_S = 2.0


async def retry(
    operation: Callable[[], Awaitable[T]], should_retry: Callable[[RaftdError], bool], *, backoff: bool = True
) -> T:
    """Run `operation` until it succeeds, or raises an error for which `should_retry` returns False."""
    delays = ExponentialBackoff(INITIAL_BACKOFF_S, MAX_BACKOFF_S)
    while True:
        try:
            return await operation()
        except RaftdError as error:
            if not should_retry(error):
                raise
        if backoff:
            await asyncio.sleep(delays.next_delay())
