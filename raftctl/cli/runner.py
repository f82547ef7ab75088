"""Runs the coroutines of commands, until they have ended or the command is interrupted."""

from __future__ import annotations

import asyncio
import errno
import os
import select
import signal
import sys
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from typing import Any, TypeVar

from raftctl.cli import interrupts

T = TypeVar("T")

STDOUT_POLL_INTERVAL_S = 0.5

CLEANUP_TIMEOUT_S = 2.0
"""If Ctrl-C has interrupted the event loop, how long the remaining asyncio tasks may take to end."""


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a new event loop. Ctrl-C cancels it and raises KeyboardInterrupt.

    A second Ctrl-C also interrupts the code that cleans up.
    """
    sigint_count = 0
    main: asyncio.Task[T] | None = None

    def interrupt() -> None:
        nonlocal sigint_count
        sigint_count += 1
        if sigint_count > 1:
            raise KeyboardInterrupt
        if main is not None and not main.done():
            main.cancel()
            main.get_loop().call_soon_threadsafe(lambda: None)  # wake the loop

    runner = asyncio.Runner()
    with interrupts.handle_with(interrupt), runner:
        loop = runner.get_loop()
        main = loop.create_task(coroutine)
        if sigint_count:
            main.cancel()
        try:
            result = loop.run_until_complete(main)
        except asyncio.CancelledError:
            if sigint_count:
                raise KeyboardInterrupt from None
            raise
        except KeyboardInterrupt:
            # A second Ctrl-C can interrupt asyncio while it wakes a task. The runner would wait for this task forever.
            if asyncio.all_tasks(loop):
                loop.call_later(CLEANUP_TIMEOUT_S, signal.default_int_handler, signal.SIGINT, None)
            raise
    if sigint_count and not main.cancelling():  # Ctrl-C came after the coroutine had ended
        raise KeyboardInterrupt
    return result


@asynccontextmanager
async def task_group() -> AsyncIterator[asyncio.TaskGroup]:
    """Run tasks together like ``asyncio.TaskGroup``, but raise the first failure without an ``ExceptionGroup``.

    Do not use ``except*`` for this: if its block raises an exception, Python 3.11.2 (Debian 12) puts the exception into
    a group again.
    """
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except BaseExceptionGroup as failures:
        error: BaseException = failures
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from None


@asynccontextmanager
async def background_task(coroutine: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run a coroutine until the block ends. If it fails, interrupt the block and raise its error."""
    async with task_group() as group:
        task = group.create_task(coroutine)
        yield
        task.cancel()


def stop_when_stdout_closes() -> AbstractAsyncContextManager[None]:
    """Run the block, but raise BrokenPipeError as soon as the program that reads stdout has ended.

    ``raftctl logs -f t1 | head -1`` needs this, because ``head`` ends after one line. Without the check, the command
    would notice that only when the task prints its next line.
    """
    return background_task(_wait_until_stdout_closes())


async def _wait_until_stdout_closes() -> None:
    stdout = select.poll()
    try:
        stdout.register(sys.stdout, 0)  # 0: report only that the reader has closed stdout
    except OSError:
        return  # stdout is an object without a file descriptor, which no other program reads
    while True:
        if stdout.poll(0):
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
        await asyncio.sleep(STDOUT_POLL_INTERVAL_S)


@contextmanager
def capture_signals() -> Iterator[asyncio.Queue[int]]:
    """Collect the signals that would end this process. Those that are ignored, for example by nohup, stay ignored."""
    loop, signals = asyncio.get_running_loop(), asyncio.Queue[int]()
    previous_handlers = {
        signum: handler
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        if (handler := signal.getsignal(signum)) is not signal.SIG_IGN
    }
    for signum in previous_handlers:
        loop.add_signal_handler(signum, signals.put_nowait, signum)
    try:
        yield signals
    finally:
        for signum, handler in previous_handlers.items():
            loop.remove_signal_handler(signum)  # this installs Python's default, and not the earlier handler
            signal.signal(signum, handler)
