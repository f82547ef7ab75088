"""Runs the coroutines that calls return.

An interpreter has one event loop, because the connections and locks that its calls share are bound to a loop. asyncio
is imported lazily, since it is slow to import and most programs never need it.
"""

from __future__ import annotations

import signal
import sys
import time
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any

from raftd.tasks.context import AttemptCancelled, current_context
from raftd.tasks.pickled_names import pickled

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Task
    from concurrent.futures import Future, ThreadPoolExecutor
    from threading import Thread

CANCEL_TIMEOUT_S = 1.0
"""How long a failed call's asyncio tasks have to clean up."""

_tasks_at_failure: list[Task[Any]] = []
"""Keeps a failed call's tasks alive. The garbage collector would close them without a running loop (see `_close`)."""

_executors: weakref.WeakSet[ThreadPoolExecutor] = weakref.WeakSet()
_executor_work: set[Future[Any]] = set()


@pickled
def invoke(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a user's function and return its result. If that is a coroutine, run it to completion first."""
    result = function(*args, **kwargs)
    return run_coroutine(result) if is_coroutine(result) else result


def is_coroutine(value: object) -> bool:
    """Return whether a value is a coroutine, judging by its type alone."""
    return issubclass(type(value), Coroutine)


def run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine on the interpreter's event loop and return its result.

    Raises:
        AttemptCancelled: the attempt was stopped. The coroutine receives ``asyncio.CancelledError`` instead.
    """
    if _event_loop().is_closed():  # by an earlier call
        _event_loop.cache_clear()
    loop = _event_loop()
    # Awaited below, by running the loop.
    task = loop.create_task(_cancel_on_stop(coroutine))
    try:
        return loop.run_until_complete(task)
    except BaseException:
        _tasks_at_failure[:] = paused_tasks()
        raise
    finally:
        _unwind(task)
        if current_context().cancelled:
            loop.run_until_complete(_cancel_other_tasks())
            raise AttemptCancelled("the attempt was stopped")


def paused_tasks() -> set[Task[Any]]:
    """Return the unfinished asyncio tasks that resume when a call next runs their event loop."""
    module = sys.modules.get("asyncio.tasks")
    if module is None:
        return set()
    tasks: set[Task[Any]] = module.all_tasks(_event_loop()) if _event_loop.cache_info().currsize else set()
    # Calls can also run loops of their own, which no public API lists. Since Python 3.14, neither does this registry.
    if registry := vars(module).get("_scheduled_tasks") or vars(module).get("_all_tasks"):
        for reference in registry.data.copy():  # another thread may be adding tasks
            task = reference()
            if task and not (task.done() or task.get_loop().is_running()):
                tasks.add(task)
    return {task for task in tasks if not task.get_loop().is_closed()}


def cancel_tasks(keep: set[Task[Any]]) -> None:
    """Cancel the `paused_tasks` except `keep`, and give them `CANCEL_TIMEOUT_S` to finish."""
    import asyncio

    deadline_s = time.monotonic() + CANCEL_TIMEOUT_S
    while (tasks := paused_tasks() - keep) and (timeout_s := deadline_s - time.monotonic()) > 0:
        loop = next(iter(tasks)).get_loop()
        tasks = {task for task in tasks if task.get_loop() is loop}
        for task in tasks:
            task.cancel()
        # Tasks and signal handlers can raise anything, but the call's own error comes first. A stop stays recorded.
        with suppress(BaseException):
            loop.run_until_complete(asyncio.wait(tasks, timeout=timeout_s))
    for task in tasks:
        # It ignored the cancellation, and must not resume during the chunk's next call.
        with suppress(BaseException):
            task.get_loop().run_until_complete(_close(task))


async def _close(task: Task[Any]) -> None:
    """Close a task's coroutine. Without a running loop, one that retries a failed ``await`` would spin forever."""
    task.get_coro().close()


@cache
def _event_loop() -> AbstractEventLoop:
    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    loop = asyncio.new_event_loop()
    set_default_executor = loop.set_default_executor

    def set_tracked_executor(executor: ThreadPoolExecutor) -> None:
        set_default_executor(executor)
        _track_work(executor)

    vars(loop)["set_default_executor"] = set_tracked_executor  # calls may install a larger pool
    set_tracked_executor(ThreadPoolExecutor(thread_name_prefix="asyncio"))
    return loop


def _track_work(executor: ThreadPoolExecutor) -> None:
    """Record a pool's futures. asyncio drops them on cancellation, although their threads continue."""
    reference = weakref.ref(executor)  # a cycle would keep a replaced pool's threads alive
    submit: Callable[..., Future[Any]] = type(executor).submit

    def submit_and_track(*args: Any, **kwargs: Any) -> Future[Any]:
        future = submit(reference(), *args, **kwargs)
        _executor_work.add(future)
        future.add_done_callback(_executor_work.discard)
        return future

    vars(executor)["submit"] = submit_and_track
    _executors.add(executor)


def executor_work() -> set[Future[Any]]:
    """Return the unfinished work in the loop's default executor, which runs ``asyncio.to_thread``."""
    return {future for future in _executor_work.copy() if not future.done()}


def executor_threads() -> set[Thread]:
    """Return the threads of the loop's default executor."""
    return set().union(*(executor._threads for executor in _executors))


def _unwind(task: Task[Any]) -> None:
    """Cancel an unfinished call's task and wait for it, or it would resume during the next call.

    The loop stops early if a subtask calls ``sys.exit`` or a signal handler raises.
    """
    import asyncio

    task.cancel()
    while not task.done():
        # The call raises the first error.
        with suppress(asyncio.CancelledError, SystemExit, KeyboardInterrupt):
            task.get_loop().run_until_complete(task)


async def _cancel_on_stop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Await a coroutine, translating the `AttemptCancelled` from the SIGTERM handler into asyncio's cancellation."""
    import asyncio

    task, slot_handler = asyncio.current_task(), signal.getsignal(signal.SIGTERM)
    if task is None or not callable(slot_handler):
        return await coroutine

    def on_sigterm(*args: Any) -> None:
        try:
            slot_handler(*args)
        except AttemptCancelled:
            # It may be blocking, and never reach an `await`. The task is also current while asyncio schedules its next
            # step, which an exception would lose.
            if asyncio.current_task() is task and getattr(task.get_coro(), "cr_running", False):
                raise asyncio.CancelledError from None
            task.get_loop().call_soon_threadsafe(task.cancel)

    signal.signal(signal.SIGTERM, on_sigterm)
    try:
        return await coroutine
    finally:
        if signal.getsignal(signal.SIGTERM) is on_sigterm:  # the slot must notice a call's own handler
            signal.signal(signal.SIGTERM, slot_handler)


async def _cancel_other_tasks() -> None:
    """Let background tasks clean up before the interpreter is killed."""
    import asyncio

    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        if not task.cancelling():
            task.cancel()
    if tasks:
        await asyncio.wait(tasks)
