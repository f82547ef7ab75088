"""Polling helpers. This is the only module under tests/ that may sleep; tests wait for conditions instead."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar, overload

T = TypeVar("T")

POLL_S = 0.01


def wait_until(predicate: Callable[[], T], timeout_s: float, what: str) -> T:
    """Poll `predicate` and return its first truthy value.

    Many predicates run a command, so the delay between polls is twice the duration of the last one. Otherwise polling
    would starve the processes under test.

    Raises AssertionError, mentioning `what`, after `timeout_s` seconds.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        start = time.monotonic()
        if value := predicate():
            return value
        _check_deadline(deadline, timeout_s, what)
        time.sleep(max(POLL_S, 2 * (time.monotonic() - start)))


@overload
async def eventually(
    predicate: Callable[[], Awaitable[T]], timeout_s: float, what: str, *, poll_s: float = POLL_S
) -> T: ...


@overload
async def eventually(
    predicate: Callable[[], T | Awaitable[T]], timeout_s: float, what: str, *, poll_s: float = POLL_S
) -> T: ...


async def eventually(
    predicate: Callable[[], T | Awaitable[T]], timeout_s: float, what: str, *, poll_s: float = POLL_S
) -> T:
    """Like `wait_until`, on the event loop; `predicate` may be a coroutine function."""
    deadline = time.monotonic() + timeout_s
    while True:
        start = time.monotonic()
        value = predicate()
        if isinstance(value, Awaitable):
            value = await value
        if value:
            return value
        _check_deadline(deadline, timeout_s, what)
        await asyncio.sleep(max(poll_s, 2 * (time.monotonic() - start)))


async def hold_fault(duration_s: float) -> None:
    """Let time pass where the duration defines a fault, such as a stall of 7 s. Never use it to wait for a result."""
    await asyncio.sleep(duration_s)


def _check_deadline(deadline: float, timeout_s: float, what: str) -> None:
    if time.monotonic() >= deadline:
        raise AssertionError(f"timed out after {timeout_s} s waiting for: {what}")
