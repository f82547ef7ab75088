"""Runs the nodes, the SDK and the user's program in one thread, with simulated time.

Whenever the user's program would block, the event loop runs until it can continue. Time advances only when the loop is
idle, so timers and batching are independent of the machine.
"""

from __future__ import annotations

import asyncio
import os
import random
import selectors
import threading
import time
from collections.abc import Callable
from typing import Any

from raftctl.calls import futures
from raftctl.calls.completer import WorkerThread
from raftctl.client.process.loop_thread import LoopThread
from raftd.storage.writer_thread import StorageThread

FSYNC_S = 0.001
TIMEOUT_S = 600
"""Simulated time after which the cluster is considered stuck."""


class _Selector(selectors.DefaultSelector):
    """Advances the clock instead of waiting."""

    elapsed_ns = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if not ready and timeout:
            self.elapsed_ns += round(timeout * 1e6 + 1) * 1000
        assert self.elapsed_ns < TIMEOUT_S * 1e9, "the simulated cluster makes no progress"
        return sorted(ready, key=lambda event: event[0].fd)


async def _run_inline(executor: object, function: Callable[..., Any], *args: Any) -> Any:
    """Inline replacement for `run_in_executor`."""
    return function(*args)


def replace(owner: object, **values: object) -> None:
    """Monkeypatch existing attributes for the rest of this process."""
    for name, value in values.items():
        assert hasattr(owner, name), f"{owner} has no attribute {name}"
        setattr(owner, name, value)


def simulate() -> asyncio.AbstractEventLoop:
    """Replace clocks, random numbers and threads for the rest of this process. Return the only event loop."""
    selector = _Selector()
    _replace_clocks(selector)
    random.seed(1)
    replace(os, urandom=random.Random(2).randbytes, fsync=lambda _: None)
    replace(random, _urandom=os.urandom)
    loop = asyncio.SelectorEventLoop(selector)
    replace(loop, run_in_executor=lambda *args: loop.create_task(_run_inline(*args)))
    _replace_storage_threads(loop)
    _replace_client_threads(loop)
    return loop


def _replace_clocks(selector: _Selector) -> None:
    wall_ns = time.time_ns() // 10**9 * 10**9  # rounded down to a whole second
    boot_ns = 10**12

    def now_ns(_: int = 0) -> int:
        return boot_ns + selector.elapsed_ns

    def now_s() -> float:
        return now_ns() / 1e9

    replace(time, monotonic_ns=now_ns, perf_counter_ns=now_ns, clock_gettime_ns=now_ns)
    replace(time, monotonic=now_s, perf_counter=now_s)
    replace(time, time_ns=lambda: wall_ns + selector.elapsed_ns, time=lambda: time.time_ns() / 1e9)


def _replace_storage_threads(loop: asyncio.AbstractEventLoop) -> None:
    def write(storage: StorageThread) -> None:
        while storage.has_queued and (group := storage._next_group()) is not None:
            storage._write_or_requeue(group)

    def with_scheduled_write(queue: Callable[..., None]) -> Callable[..., None]:
        def queue_and_write(storage: StorageThread, *args: Any, **kwargs: Any) -> None:
            if not storage.has_queued:
                loop.call_later(FSYNC_S, write, storage)
            queue(storage, *args, **kwargs)

        return queue_and_write

    def start(storage: StorageThread) -> None:
        storage._clock = time.perf_counter

    replace(
        StorageThread,
        start=start,
        submit=with_scheduled_write(StorageThread.submit),
        compact=with_scheduled_write(StorageThread.compact),
    )


def _replace_client_threads(loop: asyncio.AbstractEventLoop) -> None:
    def use_shared_loop(thread: LoopThread) -> None:
        thread.loop = loop
        thread.ident = 0

    def wait(condition: Any, timeout: float | None = None) -> bool:
        """Run the loop until the condition is notified. Futures, events and queues all wait in this method."""
        notified = loop.create_future()
        waiter = type("Waiter", (), {"release": staticmethod(lambda: notified.set_result(None))})
        condition._waiters.append(waiter)
        state = condition._release_save()
        loop.run_until_complete(asyncio.wait([notified], timeout=timeout))
        condition._acquire_restore(state)
        if not notified.done():
            condition._waiters.remove(waiter)
        return notified.done()

    def forbid_start(thread: threading.Thread) -> None:
        raise AssertionError(
            f"thread {thread.name} would make the counts nondeterministic; replace it in {__file__}"
        )

    replace(LoopThread, __init__=use_shared_loop, run=lambda _, coroutine: loop.run_until_complete(coroutine))
    replace(WorkerThread, start=lambda _: None, run=lambda _, step: loop.call_soon(step))
    replace(futures, bind_to_thread=lambda *_: None)
    replace(threading.Condition, wait=wait)
    replace(threading.Thread, start=forbid_start)
