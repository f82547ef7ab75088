"""Event loop with simulated time, and the processes that run on it.

The clock advances only when no callback is ready. Each callback's context identifies its ``Process``, so one loop can
run many processes and pause or kill each as a unit. A paused process's callbacks are deferred, in order, until it
resumes; a dead process's callbacks are dropped.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar, TypeVarTuple

from raftd.errors import RaftdError

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

OWNER: contextvars.ContextVar[Process | None] = contextvars.ContextVar("owner", default=None)

NO_PROCESS = contextvars.copy_context()
"""Context of callbacks that run even if all nodes are paused or dead: messages in transit, slots and clients."""
NO_PROCESS.run(OWNER.set, None)

LIVELOCK_EVENTS = 20_000
"""Livelock threshold: callbacks without the clock advancing."""

STORM_EVENTS = 60_000
"""Message storm threshold: callbacks per simulated second. A busy cluster needs a tenth of this."""

_DEATH_DELAY_S = 1e-6
_THREAD_S = 0.001
_PRUNE_COUNT = 64


class Livelock(Exception):
    """Callbacks keep triggering each other while little or no simulated time passes."""


class Process:
    """A simulated OS process: callbacks and tasks that run, pause and die together.

    Attributes:
        fenced: whether it was killed. Its cleanup code still runs, but cannot affect other processes.
        paused: whether its callbacks are deferred.
        context: the context in which its callbacks run.
    """

    def __init__(self, loop: SimulatedLoop, name: str) -> None:
        self.loop = loop
        self.name = name
        self.fenced = False
        self.paused = False
        self.dead = False
        self.deferred: list[asyncio.Handle] = []
        self.context = contextvars.copy_context()
        self.context.run(OWNER.set, self)
        self._tasks: list[asyncio.Task[Any]] = []

    def call_soon(self, callback: Callable[[*Ts], object], *args: *Ts) -> None:
        """Run a callback in this process as soon as possible."""
        self.loop.call_soon(callback, *args, context=self.context)

    def call_later(
        self, delay_s: float, callback: Callable[[*Ts], object], *args: *Ts
    ) -> asyncio.TimerHandle:
        """Run a callback in this process after this many simulated seconds."""
        return self.loop.call_at(self.loop.time() + delay_s, callback, *args, context=self.context)

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Create a task in this process."""
        return self.loop.create_task(work, context=self.context.copy())

    def start(self, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Start a supervised task as soon as possible, unless the process is killed first."""
        self.call_soon(self._start, work)

    def _start(self, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        if not self.fenced:
            self.loop.create_task(self._supervise(work))

    async def _supervise(self, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Report an unhandled exception. Nothing awaits the task, so a crashed handler would pass for a lost reply."""
        try:
            await work()
        except Exception as error:
            if not self.fenced:
                self.loop.callback_failed(error)

    def register_task(self, task: asyncio.Task[Any]) -> None:
        """Register a task to be cancelled when the process dies."""
        self._tasks.append(task)
        if len(self._tasks) % _PRUNE_COUNT == 0:
            self._tasks = [task for task in self._tasks if not task.done()]

    def pause(self) -> None:
        """Stop running callbacks."""
        self.paused = True

    def resume(self) -> None:
        """Resume the process, running its deferred callbacks first."""
        self.paused = False
        deferred, self.deferred = self.deferred, []
        self.loop.put_first(deferred)

    def kill(self) -> None:
        """Kill the process.

        Its asyncio tasks are cancelled to release their resources. Their cleanup code cannot affect other processes.
        """
        self.fenced = True
        if self.paused:
            self.resume()
        for task in self._tasks:
            task.cancel()
        self._tasks = []
        self.loop.call_at(self.loop.time() + _DEATH_DELAY_S, self._set_dead)

    def _set_dead(self) -> None:
        self.dead = True


class SimulatedLoop(asyncio.BaseEventLoop):
    """Runs callbacks sequentially, and advances the clock to the next timer when idle.

    Attributes:
        event_count: number of callbacks run.
        after_event: called after each callback with its owning process, or None.
        after_thread: called after each ``run_in_executor`` function.
        callback_failed: called with any exception from a callback or a ``Process.start`` task.
    """

    def __init__(self) -> None:
        super().__init__()
        self.event_count = 0
        self.after_event: Callable[[Process | None], None] = lambda _: None
        self.after_thread: Callable[[], None] = lambda: None
        self.callback_failed: Callable[[BaseException], None] = lambda _: None
        self._now_s = 0.0
        self._callbacks: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._timer_sequence = 0
        self._cancelled_count = 0
        self._events_now = 0
        self._events_before_second = 0
        self.set_exception_handler(self._on_exception)

    # Methods that asyncio requires.

    def time(self) -> float:
        return self._now_s

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._callbacks.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._timer_sequence += 1
        heapq.heappush(self._timers, (when, self._timer_sequence, handle))
        return handle

    def create_task(self, coro: Any, **settings: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = super().create_task(coro, **settings)
        context = settings.get("context")
        owner = OWNER.get() if context is None else context.get(OWNER)
        if owner is not None:
            owner.register_task(task)
        return task

    def run_in_executor(self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Simulate a worker thread by calling the function after a short delay."""
        done: asyncio.Future[T] = self.create_future()
        owner = OWNER.get()

        def work() -> None:
            if owner is not None and owner.fenced:
                done.cancel()
                return
            try:
                settle = partial(done.set_result, func(*args))
            except (RaftdError, OSError) as error:
                settle = partial(done.set_exception, error)
            self.after_thread()
            if not done.cancelled():
                settle()

        self.call_later(_THREAD_S, work)
        return done

    def _timer_handle_cancelled(self, _handle: asyncio.TimerHandle) -> None:
        self._cancelled_count += 1
        if self._cancelled_count > 1000 and 2 * self._cancelled_count > len(self._timers):
            self._timers = [timer for timer in self._timers if not timer[2].cancelled()]
            heapq.heapify(self._timers)
            self._cancelled_count = 0

    def _run_once(self) -> None:
        callbacks = self._callbacks
        if not callbacks:
            self._advance()
        handle: Any = callbacks.popleft()
        if handle.cancelled():
            return
        owner: Process | None = handle._context.get(OWNER)
        if owner is not None:
            if owner.paused:
                owner.deferred.append(handle)
                return
            if owner.dead:
                return
        self.event_count += 1
        self._events_now += 1
        if self._events_now > LIVELOCK_EVENTS:
            raise Livelock(f"{LIVELOCK_EVENTS} callbacks at {self._now_s} s, the last one {handle}")
        handle._run()
        self.after_event(owner)

    # Implementation.

    def put_first(self, handles: list[asyncio.Handle]) -> None:
        """Run these callbacks next, in this order."""
        self._callbacks.extendleft(reversed(handles))

    def _advance(self) -> None:
        timers = self._timers
        while timers and timers[0][2].cancelled():
            heapq.heappop(timers)
            self._cancelled_count -= 1
        if not timers:
            raise Livelock("deadlock: no callbacks or timers are pending")
        now_s = max(self._now_s, timers[0][0])
        if int(now_s) != int(self._now_s):
            self._events_before_second = self.event_count
        elif self.event_count - self._events_before_second > STORM_EVENTS:
            raise Livelock(f"message storm: {STORM_EVENTS} callbacks in one second, at {now_s} s")
        self._now_s = now_s
        self._events_now = 0
        while timers and timers[0][0] <= self._now_s:
            self._callbacks.append(heapq.heappop(timers)[2])

    def _on_exception(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # Only callback exceptions count. asyncio also reports unretrieved task exceptions, but does so during garbage
        # collection, which is not deterministic.
        if "handle" in context and "exception" in context:
            self.callback_failed(context["exception"])


async def sleep(delay_s: float) -> None:
    """Sleep for simulated seconds."""
    loop = asyncio.get_running_loop()
    waiter: asyncio.Future[None] = loop.create_future()
    timer = loop.call_later(delay_s, _wake, waiter)
    try:
        await waiter
    finally:
        timer.cancel()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
