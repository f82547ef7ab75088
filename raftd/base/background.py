"""Background tasks and callbacks. An exception in one stops the node, unless its owner recovers from it.

See docs/internals/decisions.md#unexpected-exceptions-stop-the-node.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

T = TypeVar("T")

ErrorHandler = Callable[[BaseException], None]


class BackgroundTasks:
    """A component's unfinished background tasks.

    Args:
        on_error: receives a task's exception. By default, it is raised in the event loop (see ``halt_on_errors``).
    """

    def __init__(self, on_error: ErrorHandler | None = None) -> None:
        self._on_error = on_error
        self._tasks: dict[asyncio.Task[Any], None] = {}  # ordered, for deterministic simulation

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        return iter(self._tasks)

    def __len__(self) -> int:
        return len(self._tasks)

    def spawn(self, coroutine: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Run a coroutine in the background."""
        # Awaited in effect: its callback reports any exception.
        task = asyncio.create_task(coroutine, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    def cancel(self) -> None:
        """Cancel all tasks without waiting for them."""
        for task in self._tasks:
            task.cancel()

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            if self._on_error is None:
                raise error
            self._on_error(error)


@contextmanager
def halt_on_errors(halt: ErrorHandler) -> Iterator[None]:
    """Pass exceptions in raftd's event loop callbacks to ``halt``. asyncio itself would only log them."""

    def on_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # gRPC's own callbacks raise harmless errors, and an unretrieved result has no "handle".
        if "handle" in context and _involves_raftd(context["exception"]):
            halt(context["exception"])
        else:
            loop.default_exception_handler(context)

    loop = asyncio.get_running_loop()
    previous = loop.get_exception_handler()
    loop.set_exception_handler(on_exception)
    try:
        yield
    finally:
        loop.set_exception_handler(previous)


def _involves_raftd(error: BaseException) -> bool:
    frames = traceback.walk_tb(error.__traceback__)
    return any(frame.f_globals.get("__name__", "").startswith("raftd.") for frame, _ in frames)
