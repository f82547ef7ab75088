"""What Ctrl-C does to function calls: an interrupt that leaves nobody to collect a call cancels it, running or not.

That happens when it ends a ``map``, closes a client or executor, or terminates the program. Named calls continue,
because another program can find them.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import contextlib
import logging
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Generator, Iterator
from functools import partial
from types import FrameType
from typing import Any, TypeVar

from raftctl.base.text import pluralize
from raftctl.client.calls.driver import FLUSH_TIMEOUT_S, CallDriver
from raftctl.client.calls.futures import Future, interrupted_waits, is_named
from raftctl.client.process import weak_sets
from raftctl.client.process.identity import ForkGuard
from raftctl.client.routing.router import Router
from raftctl.client.routing.sender import Sender
from raftctl.discovery.endpoints import Endpoints
from raftd.errors import RaftdError
from raftd.pb import scheduler_pb2 as pb
from raftd.tasks.context import STOP_CALLBACKS, AttemptCancelled

log = logging.getLogger(__name__)  # warnings go to stderr by default

T = TypeVar("T")

MAX_LISTED_TASKS = 100

_cancellers: weakref.WeakSet[Canceller] = weakref.WeakSet()

interrupted_clusters: set[str] = set()
"""The names of the clusters on which an interrupt has cancelled calls, which may still be in their grace period."""


def is_interrupt(error: BaseException | None, ignored: BaseException | None = None) -> bool:
    """Return whether an exception is an interrupt other than `ignored`, or was raised while handling one.

    Ctrl-C reaches a coroutine as ``CancelledError``, and a call that makes nested calls as `AttemptCancelled`.
    """
    return _find_interrupt(error) not in (None, ignored)


def current_interrupt() -> BaseException | None:
    """Return the interrupt that is being handled. Work that starts now is cleanup, which must ignore it."""
    return _find_interrupt(sys.exception())


def _find_interrupt(error: BaseException | None) -> BaseException | None:
    if isinstance(error, asyncio.CancelledError):  # not as a context: every asyncio timeout has one
        return error
    while error is not None and not isinstance(error, KeyboardInterrupt | AttemptCancelled):
        error = error.__context__
    return error


class Canceller:
    """Cancels one client's calls after an interrupt, and warns about those that may have been left running."""

    def __init__(self, driver: CallDriver, endpoints: Endpoints, fork_guard: ForkGuard) -> None:
        self._driver = driver
        self.endpoints = endpoints
        self._fork_guard = fork_guard
        self._reported: list[str | None] = []
        _cancellers.add(self)

    def cancel_uncollected(self, futures: Collection[Future[Any]] | None = None) -> None:
        """Cancel the unnamed calls among `futures` (by default, all), and wait briefly for the cluster to confirm."""
        driver, loop = self._driver, self._driver.loop
        if loop is None or driver.is_closed or not self._fork_guard.is_owner:
            return
        if not loop.is_running():  # an `AsyncClient` outlived its event loop
            _cancellers.discard(self)
            asyncio.run(self._cancel_on_new_connection())
        elif threading.get_ident() == driver.thread_id:  # waiting would deadlock
            self._abort(futures)
        else:
            driver.call_soon(partial(self._abort, futures))
            with self._confirming(), contextlib.suppress(TimeoutError, concurrent.futures.CancelledError):
                # Another thread may close the client and stop its loop meanwhile.
                asyncio.run_coroutine_threadsafe(driver.flush_cancels(), loop).result(FLUSH_TIMEOUT_S)

    async def cancel_uncollected_async(self) -> None:
        """Like `cancel_uncollected`, on the client's event loop."""
        if not self._driver.is_closed and self._abort(None):
            with self._confirming():
                await self._driver.flush_cancels()

    def _select(self, futures: Collection[Future[Any]] | None) -> list[Future[Any]]:
        candidates = self._driver.unfinished if futures is None else futures
        uncollected = [future for future in candidates if not is_named(future)]
        if uncollected:
            interrupted_clusters.add(self.endpoints.cluster)
        return uncollected

    def _abort(self, futures: Collection[Future[Any]] | None) -> bool:
        """Start cancelling calls. Return whether any cancellation is outstanding."""
        self._driver.abort(self._select(futures))
        return bool(self._driver.unconfirmed_cancels)

    async def _cancel_on_new_connection(self) -> None:
        task_ids = self._driver.unconfirmed_cancels
        task_ids += [future.task_id for future in self._select(None) if not future.done()]
        request = pb.CancelRequest(ids=filter(None, task_ids))
        router = Router(self.endpoints)
        try:
            with contextlib.suppress(RaftdError):  # reported below
                if request.ids:
                    await Sender(router, FLUSH_TIMEOUT_S).call(lambda s: s.scheduler.Cancel, request)
                task_ids = [task_id for task_id in task_ids if task_id is None]
        finally:
            self._warn_unconfirmed(task_ids)
            await router.close()

    @contextlib.contextmanager
    def _confirming(self) -> Iterator[None]:
        """Report what is still unconfirmed after a wait, which a timeout or a second Ctrl-C may have cut short."""
        try:
            yield
        finally:
            if task_ids := self._driver.unconfirmed_cancels:
                self._driver.waits_for_cancels = False  # or each enclosing block would wait again
                self._warn_unconfirmed(task_ids)

    def _warn_unconfirmed(self, task_ids: list[str | None]) -> None:
        if not task_ids or task_ids == self._reported:
            return
        self._reported = task_ids
        listed = list(filter(None, task_ids))[:MAX_LISTED_TASKS]
        commands = [f"cancel {' '.join(listed)}"] if listed else []
        if len(listed) < len(task_ids):
            commands.append("task list")
        log.warning(
            "%s may still be running: the cluster has not confirmed the cancellation\ntry: %s",
            pluralize(len(task_ids), "task"),
            "\n     ".join(map(self.endpoints.command, commands)),
        )


def cancel_all_uncollected(cluster: str | None = None) -> None:
    """Cancel this program's unnamed calls on one cluster, or on all."""
    with contextlib.ExitStack() as stack:  # a second Ctrl-C must not skip the remaining clients
        for canceller in weak_sets.snapshot(_cancellers):
            if cluster in (None, canceller.endpoints.cluster):
                stack.callback(canceller.cancel_uncollected)


class _SigintCounter:
    """A SIGINT handler that behaves like Python's default one, and counts the signals."""

    def __init__(self) -> None:
        self.count = 0
        self._user_count = 0

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        self.count += 1
        raise KeyboardInterrupt

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the default handler during the block. A program's own handler stays in place."""
        self._user_count += 1
        try:
            _swap_sigint_handler(signal.default_int_handler, self)
            yield
        finally:
            self._user_count -= 1
            if not self._user_count:
                _swap_sigint_handler(self, signal.default_int_handler)


def _swap_sigint_handler(old: object, new: Callable[[int, FrameType | None], object]) -> None:
    if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGINT) is old:
        signal.signal(signal.SIGINT, new)


_sigints = _SigintCounter()


def iter_interruptible(results: Iterator[T], on_interrupt: Callable[[], None]) -> Generator[T]:
    """Yield `results`, and call `on_interrupt` if an interrupt ends the iteration.

    An exception in the consumer's loop body closes this generator just as ``break`` does, which lets running calls
    finish. Only the signal tells the two apart.
    """
    earlier_interrupt = current_interrupt()
    is_main_thread = threading.current_thread() is threading.main_thread()
    with _sigints.installed() if is_main_thread else contextlib.nullcontext():
        seen_count = _sigints.count
        try:
            while True:
                yield next(results)  # a loop variable would keep the result alive
                seen_count = _sigints.count
        except StopIteration:
            return
        except BaseException as error:
            if is_interrupt(error, earlier_interrupt) or _sigints.count != seen_count:
                on_interrupt()
            raise


def is_program_interrupted() -> bool:
    """Return whether the interpreter is exiting because of an interrupt."""
    if not all(future.done() for future in weak_sets.snapshot(interrupted_waits)):
        return True  # the program caught Ctrl-C, and gave up on the call
    # In an interactive session, which has `sys.ps1`, every uncaught exception sets `sys.last_value`.
    return not hasattr(sys, "ps1") and is_interrupt(getattr(sys, "last_value", None))


def register_exit_hook(hook: Callable[[], None]) -> None:
    """Run a function at interpreter exit, before threads are joined and the ``atexit`` handlers run."""
    try:
        threading._register_atexit(hook)  # type: ignore[attr-defined]  # noqa: SLF001  # no public equivalent
    except RuntimeError:  # the main thread has already exited
        atexit.register(hook)


def _cancel_at_exit() -> None:
    if is_program_interrupted():
        cancel_all_uncollected()


register_exit_hook(_cancel_at_exit)
STOP_CALLBACKS.append(cancel_all_uncollected)
