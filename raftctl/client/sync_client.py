"""`Client`: the same methods as `AsyncClient`, for programs without an event loop.

This module contains the thread that runs the client's event loop. The methods are generated (`blocking`).
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import AsyncGenerator, Coroutine, Iterable, Iterator
from types import TracebackType
from typing import Any, Self, TypeVar

from raftctl.client import errors
from raftctl.client.async_client import AsyncClient
from raftctl.client.blocking import BlockingCalls
from raftctl.client.calls.caller import Caller
from raftctl.client.calls.driver import MAX_IN_FLIGHT, UNREACHABLE_TIMEOUT_S
from raftctl.client.calls.futures import Future, outcomes, settled
from raftctl.client.home_process import HomeProcess
from raftctl.client.program.surroundings import ProgramSurroundings
from raftctl.client.progress import CallProgress, showing
from raftctl.discovery.endpoints import DEFAULT_TIMEOUT_S, Endpoints

T = TypeVar("T")


class Client(Caller, BlockingCalls):
    """A client of one cluster. It can be used by several threads at the same time.

        with Client() as client:
            accepted = client.submit(Submission("shell", ("echo", "hello")))
            output = client.result(accepted.task_id, timeout_s=60)

    Each method finds the leader by itself. If a request fails but may succeed later, the method repeats it for up to
    `timeout_s` seconds, and then raises a `raftctl.client.errors.RaftdError`.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        unreachable_timeout_s: float = UNREACHABLE_TIMEOUT_S,
        max_in_flight: int = MAX_IN_FLIGHT,
    ) -> None:
        """Create a client. It connects with the first request.

        Args:
            endpoints: the addresses of the nodes.
            timeout_s: how long to repeat a request before it fails, in seconds.
            unreachable_timeout_s: if no node answers for this many seconds, the futures of all calls fail.
            max_in_flight: how many calls of functions may be in the cluster at a time; others wait in this process.
        """
        self._home = HomeProcess()
        self._closing = False
        self._ending = threading.RLock()  # held so that no request starts while `close` stops the loop
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._serve, name="raftctl-client", daemon=True)
        self._thread.start()

        async def connect() -> AsyncClient:
            return AsyncClient(
                endpoints,
                timeout_s=timeout_s,
                unreachable_timeout_s=unreachable_timeout_s,
                max_in_flight=max_in_flight,
            )

        self._client = self._run(connect())
        super().__init__(self._client.calls, ProgramSurroundings(endpoints.state, endpoints.cluster))
        self._calls.attach(self._loop)
        self.cluster = endpoints.cluster  # the cluster's name; empty if only addresses are known

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Requests that other threads are making fail with `ClientClosed`. Idempotent.

        Does nothing in a fork of the process that created the client.
        """
        if not self._home.is_here:
            return
        with self._ending:
            if self._closing:
                return
            self._closing = True
        try:
            self._result(asyncio.run_coroutine_threadsafe(self._client.close(), self._loop))
        finally:
            self._calls.join()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()

    def _serve(self) -> None:
        # The runner cancels the tasks that gRPC leaves on the loop after some calls.
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.get_loop().run_forever()

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            self._home.check()
        except errors.RaftdError:
            coroutine.close()
            raise
        with self._ending:
            if self._closing:
                coroutine.close()
                raise errors.ClientClosed("the client is closed")
            future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        return self._result(future)

    def _result(self, future: concurrent.futures.Future[T]) -> T:
        try:
            return future.result()
        except concurrent.futures.CancelledError:
            if self._closing:  # the loop has stopped, and cancelled the request
                raise errors.ClientClosed("the client was closed before the cluster had answered") from None
            raise
        except BaseException:
            future.cancel()  # after Ctrl-C, the request must not continue
            raise

    def _iterate(self, items: AsyncGenerator[T, None]) -> Iterator[T]:
        step: asyncio.Task[Any] | None = None

        async def following() -> tuple[T] | None:
            nonlocal step
            step = asyncio.current_task()
            async for item in items:
                return (item,)
            return None

        async def close() -> None:
            # After Ctrl-C the generator may still be running. Stop it first, because it cannot be closed while it runs.
            if step is not None and not step.done():
                step.cancel()
                await asyncio.wait([step])
            await items.aclose()

        try:
            while (found := self._run(following())) is not None:
                yield found[0]
        finally:
            # If the caller does not use all items, the garbage collector ends this iterator. It may do so on the thread
            # of the event loop, which cannot wait for itself. Then the loop closes `items` later.
            if self._home.is_here and threading.current_thread() is not self._thread:
                with contextlib.suppress(errors.ClientClosed):  # the loop has stopped and closed `items`
                    self._run(close())

    def gather(
        self,
        futures: Iterable[Future[Any]],
        *,
        return_exceptions: bool = False,
        timeout_s: float | None = None,
        progress: bool = False,
    ) -> list[Any]:
        """Wait for calls; return their results in the order of `futures`.

        Args:
            futures: what `call` or `map` returned.
            return_exceptions: return exceptions in the place of results. Otherwise, raise the first exception at once.
            timeout_s: how long to wait, in seconds; None waits forever.
            progress: show a line with the number of calls that have ended, if stdout is a terminal or a notebook.

        Raises:
            WaitTimedOut: not all have ended in time; they continue.
        """
        calls = list(futures)
        with showing(CallProgress(calls)) if progress else contextlib.nullcontext():
            ended = self._run(settled(calls, return_exceptions=return_exceptions, timeout_s=timeout_s))
        # Raise the exception of a failed call here, not on the event loop: a SystemExit would stop the loop.
        return outcomes(ended, return_exceptions=return_exceptions)
