"""Telling the node that the task which runs this program waits for other tasks.

While a task waits for other tasks, its node can run another task in its place. Otherwise, functions that call
functions would wait for ever as soon as every slot runs a function that waits. A task counts as waiting while the
client in it has calls that have not ended, or watches tasks. This is also true if the program does something else at
the same time, because the client cannot know that.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from grpc import aio

from raftctl.client import errors
from raftctl.client.routing.channels import attempt_token
from raftctl.client.routing.router import Router
from raftctl.client.routing.rpc_errors import from_rpc_error
from raftd.pb import scheduler_pb2 as pb

# When all calls of a task have ended, wait this long before telling the node that the task does not wait any more. The
# next call often comes soon.
LINGER_S = 0.1
RETRY_DELAY_S = 0.5  # the pause between two tries if the node does not answer


class WaitNotifier:
    """Tells the node when the task that runs this program waits for other tasks.

    The node then runs other tasks in its place. It can refuse that, for example if too many of its tasks already wait.
    If no task runs this program, this class does nothing.

    Args:
        router: the connections of the client.
        on_rejected: called if the node refuses.

    Attributes:
        refusal: why the node has refused; None if it has not.
    """

    def __init__(self, router: Router, on_rejected: Callable[[errors.RaftdError], None]) -> None:
        self._router = router
        self._on_rejected = on_rejected
        self._address = os.environ.get("RAFTCTL_ADDRESS", "")
        self._is_task = bool(self._address and attempt_token())
        self._token = (
            ""  # of the attempt that `_declare_task` is about; a client can be kept for later attempts
        )
        self._wait_count = 0
        self._declare_task: asyncio.Task[None] | None = None
        self.refusal: errors.RaftdError | None = None
        self._has_calls = False

    @property
    def priority(self) -> int:
        """A number to add to the priority of calls. It is higher in a task, so that calls from tasks run first.

        A recursive function then finishes one branch before the next one begins, and few tasks wait at a time.
        """
        return int(os.environ.get("RAFTD_PRIORITY", "0")) + 1 if self._is_task else 0

    def begin(self) -> None:
        """Add a reason why this task waits, for example a function call that has not ended.

        If it is the first reason, tell the node that the task waits.
        """
        self._wait_count += 1
        if self._is_task and (self._declare_task is None or self._token != attempt_token()):
            self.close()
            self.refusal, self._token = None, attempt_token()
            self._declare_task = asyncio.create_task(self._declare())

    def end(self) -> None:
        """Remove a reason for waiting. If none is left, tell the node soon that the task does not wait any more."""
        self._wait_count -= 1
        if self._declare_task is not None and not self._wait_count:
            asyncio.get_running_loop().call_later(LINGER_S, self._stop_if_done)

    def begin_calls(self) -> None:
        """Record that the client has calls that have not ended. If this is already recorded, do nothing."""
        if not self._has_calls:
            self._has_calls = True
            self.begin()

    def end_calls(self) -> None:
        """Record that all calls of the client have ended."""
        if self._has_calls:
            self._has_calls = False
            self.end()

    def check(self) -> None:
        """Raise the node's error if it has refused to run other tasks while this one waits."""
        if self.refusal is not None:
            raise self.refusal

    def close(self) -> None:
        """Tell the node that the task which runs this program does not wait for other tasks any more."""
        if self._declare_task is not None:
            self._declare_task.cancel()
            self._declare_task = None

    def _stop_if_done(self) -> None:
        if not self._wait_count:
            self.close()

    async def _declare(self) -> None:
        """Keep a gRPC call to the node open. While it is open, the attempt that runs now counts as waiting."""
        while True:
            call = self._router.stubs(self._address).scheduler.DeclareWaiting(
                pb.DeclareWaitingRequest(), metadata=(("authorization", f"Bearer {self._token}"),)
            )
            try:
                await call.read()
                # The next function in this process may wait for a call that this one has made. Nothing announces its
                # token, so poll for it.
                while not call.done() and self._token == attempt_token():  # noqa:ASYNC110  # no event exists
                    await asyncio.sleep(LINGER_S)
            except aio.AioRpcError as error:
                failure = from_rpc_error(error, self._address)
                if not isinstance(failure, errors.Unavailable | errors.Unauthenticated | errors.StaleToken):
                    self.refusal = failure
                    self._on_rejected(failure)
                    return
            finally:
                call.cancel()
            if self._token == attempt_token():
                await asyncio.sleep(RETRY_DELAY_S)
            self._token = attempt_token()
