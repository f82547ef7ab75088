"""Notifies the node when the current task is blocked on other tasks.

The node can then run another task in its place. Otherwise, nested calls would deadlock once every slot held a waiting
parent. A task counts as waiting while its client has outstanding calls or an open watch, even if the program is doing
other work, which the client cannot detect.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from grpc import aio

from raftctl.client.routing.channels import attempt_token
from raftctl.client.routing.router import Router
from raftctl.client.routing.rpc_errors import from_rpc_error
from raftd import errors
from raftd.pb import scheduler_pb2 as pb

# How long a task still counts as waiting after its last call finishes, because another call often follows.
LINGER_S = 0.1
RETRY_DELAY_S = 0.5


class WaitNotifier:
    """Holds a DeclareWaiting RPC open while the current task waits. Does nothing outside a task.

    Attributes:
        error: the node's rejection, if any, for example because too many of its tasks are waiting.
    """

    def __init__(self, router: Router) -> None:
        self._router = router
        self._subscribers: list[Callable[[Exception], None]] = []
        self._address = os.environ.get("RAFTCTL_ADDRESS", "")
        self._is_task = bool(self._address and attempt_token())
        self._token = ""  # identifies the attempt behind `_declare_task`; a client can outlive it
        self._wait_count = 0
        self._declare_task: asyncio.Task[None] | None = None
        self.error: Exception | None = None
        self._has_calls = False

    @property
    def priority(self) -> int:
        """The priority offset for calls. It is higher inside a task, so that nested calls run first.

        Recursion then proceeds depth-first, which keeps the number of waiting tasks low.
        """
        return int(os.environ.get("RAFTD_PRIORITY", "0")) + 1 if self._is_task else 0

    def subscribe(self, on_rejected: Callable[[Exception], None]) -> None:
        """Call a function whenever the node rejects a wait."""
        self._subscribers.append(on_rejected)

    def begin(self) -> None:
        """Register a wait, and notify the node if it is the first."""
        self._wait_count += 1
        if self._is_task and (self._declare_task is None or self._token != attempt_token()):
            self.close()
            self.error, self._token = None, attempt_token()
            self._declare_task = asyncio.create_task(self._run())

    def end(self) -> None:
        """Unregister a wait. After the last one, notify the node once `LINGER_S` has passed."""
        self._wait_count -= 1
        if self._declare_task is not None and not self._wait_count:
            asyncio.get_running_loop().call_later(LINGER_S, self._stop_if_done)

    def begin_calls(self) -> None:
        """Register one wait for all outstanding calls. Idempotent."""
        if not self._has_calls:
            self._has_calls = True
            self.begin()

    def end_calls(self) -> None:
        """Unregister that wait once all calls have finished."""
        if self._has_calls:
            self._has_calls = False
            self.end()

    def check(self) -> None:
        """Raise the node's error if it rejected the wait."""
        if self.error is not None:
            raise self.error

    def close(self) -> None:
        """Notify the node that the current task is no longer waiting."""
        if self._declare_task is not None:
            self._declare_task.cancel()
            self._declare_task = None

    def _stop_if_done(self) -> None:
        if not self._wait_count:
            self.close()

    async def _run(self) -> None:
        try:
            await self._declare()
        except Exception as error:  # an undeclared wait could deadlock, so it must fail
            self.error = error
            for on_rejected in self._subscribers:
                on_rejected(error)

    async def _declare(self) -> None:
        """Keep the RPC open, reconnecting as needed. The current attempt counts as waiting while it is open."""
        while True:
            call = self._router.stubs(self._address).scheduler.DeclareWaiting(
                pb.DeclareWaitingRequest(), metadata=(("authorization", f"Bearer {self._token}"),)
            )
            try:
                await call.read()
                # The next attempt in this process may wait for a call made by this one, so poll for its token.
                while not call.done() and self._token == attempt_token():  # noqa:ASYNC110  # no event exists
                    await asyncio.sleep(LINGER_S)
            except aio.AioRpcError as error:
                failure = from_rpc_error(error, self._address)
                if not isinstance(failure, errors.Unavailable | errors.Unauthenticated | errors.StaleToken):
                    raise failure from error
            finally:
                call.cancel()
            if self._token == attempt_token():
                await asyncio.sleep(RETRY_DELAY_S)
            self._token = attempt_token()
