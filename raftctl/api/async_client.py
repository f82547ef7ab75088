"""The asyncio client: a `TaskClient` with function calls, which `caller` submits and a `CallSession` owns."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Any, TypeVar

from raftctl.api.caller import AsyncCaller
from raftctl.api.task_client import TaskClient
from raftctl.base.arguments import Duration, to_s, validate_call, validate_methods
from raftctl.calls import (
    at_exit,  # noqa: F401  # registers the exit hooks
    background,
)
from raftctl.calls.futures import Future
from raftctl.calls.interrupts import current_interrupt
from raftctl.calls.session import CallSession, is_failure
from raftctl.calls.submitter import CallSubmitter
from raftctl.calls.waiting import collect_results, iter_completed, wait_all
from raftctl.client.blobs.files import task_error_context
from raftctl.client.models import Affected, Selector, TaskState
from raftctl.client.reads import selectors
from raftctl.client.routing.channels import attempt_token
from raftctl.client.stream.outages import UNREACHABLE_TIMEOUT_S
from raftctl.client.stream.task_stream import MAX_IN_FLIGHT
from raftctl.discovery.endpoints import Endpoints
from raftctl.discovery.find import find_endpoints

T = TypeVar("T")


@validate_methods()
class AsyncClient(TaskClient, AsyncCaller):
    """An asyncio client for one cluster. It has the same methods as `Client`.

    The methods' examples use a `Client`. With this class, ``await`` the coroutines and iterate with ``async for``.

    Example::

        async with AsyncClient() as client:
            accepted = await client.submit(Submission("shell", ("echo", "hello")))
            output = await client.result(accepted.task_id)
    """

    @validate_call
    def __init__(
        self,
        cluster: str | Endpoints | None = None,
        *,
        address: str | None = None,
        token: str | None = None,
        timeout: Duration | None = None,
        unreachable_timeout: Duration = UNREACHABLE_TIMEOUT_S,
        max_in_flight: int = MAX_IN_FLIGHT,
    ) -> None:
        """Create a client. It connects on the first request. See `Client` for the arguments."""
        TaskClient.__init__(self, find_endpoints(cluster, address, token), timeout=timeout)
        self._session = session = CallSession(self._connection, to_s(unreachable_timeout), max_in_flight)
        current_interrupt()  # so that it spares this client's calls, whichever task makes them
        self._finalizer = weakref.finalize(self, session.retain_if_busy)
        self._finalizer.atexit = False
        AsyncCaller.__init__(self, CallSubmitter(session, session.runtime_env))

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        await self._close(error)

    async def close(self) -> None:
        """Wait until the cluster has acknowledged all calls, and close the client. See `Client.close`.

        Cancelling the asyncio task that closes the client has the same effect as Ctrl-C.
        """
        await self._close(None)

    async def _close(self, error: BaseException | None) -> None:
        session, interrupt = self._session, current_interrupt()
        try:
            if interrupt is not None:
                await session.canceller.cancel_uncollected_async(interrupt)
            if interrupt is not None or not is_failure(error):
                await session.flush(interrupt)
            elif attempt_token():
                await session.flush(named_only=True)
        except asyncio.CancelledError:
            await session.canceller.cancel_uncollected_async(None)
            raise
        finally:
            await session.close()
        session.report_unretrieved(error or interrupt)

    async def _cancel_each(self, ids: Sequence[Selector]) -> list[list[Affected]]:
        unsent = {
            id(item): [Affected("", TaskState.CANCELLED, int(item.cancel()), None)]
            for item in ids
            if isinstance(item, Future) and item.task_id is None
        }
        replies = iter(await super()._cancel_each([item for item in ids if id(item) not in unsent]))
        return [unsent.get(id(item)) or next(replies) for item in ids]

    async def _cancel_batch(self, batch: Sequence[str]) -> Iterable[Affected]:
        self._session.maps.record_cancel(frozenset(batch))
        return await super()._cancel_batch(batch)

    async def future(self, task: Selector, *, owner: str = "") -> Future[Any]:
        """Reattach to an enqueued or other single function call, from any process, and return its future.

        The future gives the function's value or raises its exception, and is already done if the task has finished.
        Abandoning it does not affect the task, and neither does its ``cancel()``: use the client's `cancel`.

        A client has one such future per unfinished task. After a `retry`, call this method again.

        The task can also be that of a `call`, an ``executor.submit``, or an unnamed `map` without ``chunksize``. The
        future is never the one that `call` returned.

        Args:
            task: the task, as a `Selector`. A schedule's name selects its latest run.
            owner: the owner that the task must have; by default, you. Unpickling a result can run its owner's code.

        Raises:
            NotFound: the task does not exist or was evicted.
            PermissionDenied: the task has another owner.
            InvalidRequest: the task is a program, a schedule, a chunk of calls, or part of a named map.
            DataLost: see `result`.

        Example:
            >>> task_id = client.enqueue(pow, 2, 10).task_id
            >>> client.future(task_id).result()  # later, in any process
            1024
        """
        task_id = await selectors.resolve_task(self, task, runs=True, will_wait=True, owner=owner)
        record = await self.task(task_id)  # even for a `Task`, which may have been retried since
        background.validate_collectable(record, owner or (await self.whoami()).owner)
        with task_error_context(task_id):
            future = await self._session.driver.attach(record)
        self._on_read(record)
        return future

    async def futures(self, name: str) -> list[Future[Any]]:
        """Reattach to your newest `map` with this name, from any process, and return its futures in order.

        There is one future per item, even with ``chunksize``. The futures reflect earlier retries. An evicted item's
        future raises `NotFound`.

        Only the name selects the map; functions and inputs are not compared.

        Raises:
            NotFound: you have no such map, or it was evicted.

        Example:
            >>> futures = client.with_options(name="lengths").map(len, ["a", "bcd"])
            >>> client.gather(client.futures("lengths"))  # later, in any process
            [1, 3]
        """
        return await self._session.maps.find(name, (await self.whoami()).owner)

    async def gather(
        self,
        futures: Iterable[Future[Any]],
        *,
        return_exceptions: bool = False,
        timeout: Duration | None = None,
    ) -> list[Any]:
        """Wait for calls and return their results in the order of `futures`.

        Args:
            futures: futures from `call` or `map`.
            return_exceptions: return exceptions as results, instead of raising the first one immediately.
            timeout: seconds to wait. None waits forever.

        Raises:
            WaitTimedOut: the timeout expired. The calls continue.
        """
        done = await wait_all(list(futures), return_exceptions=return_exceptions, timeout_s=to_s(timeout))
        return collect_results(done, return_exceptions=return_exceptions)

    def as_completed(
        self, futures: Iterable[Future[T]], *, timeout: Duration | None = None
    ) -> AsyncGenerator[Future[T], None]:
        """Yield futures as they complete.

        Raises:
            WaitTimedOut: `timeout` seconds have passed. The calls continue.

        Example:
            >>> words = {client.call(len, word): word for word in ["a", "bcd"]}
            >>> sorted((words[future], future.result()) for future in client.as_completed(words))
            [('a', 1), ('bcd', 3)]
        """
        return iter_completed(futures, to_s(timeout))
