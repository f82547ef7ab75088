"""The connection to the leader on which a client submits tasks and receives their results.

`RunStream` keeps the connection open while it is needed. If it breaks, `RunStream` opens one to the next node. `core` decides
what is sent, and what is sent again.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import Protocol

from raftctl.client import errors
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.leader_watch import wait_for_new_leader
from raftctl.client.routing.router import Router
from raftd.pb import scheduler_pb2 as pb
from raftd.wire.stream import Stream

IDLE_TIMEOUT_S = 10.0  # keep an idle connection this long: the next submission often comes soon


class StreamObserver(Protocol):
    """Uses the connection. Its methods are called on the event loop and must not block."""

    @property
    def is_idle(self) -> bool:
        """Whether no connection is needed now."""

    def on_connected(self) -> None:
        """A connection is open. `RunStream.write` can be called."""

    def send(self) -> None:
        """The connection has room for more messages."""

    def on_response(self, response: pb.RunResponse) -> bool:
        """The cluster has sent a message. Return whether it serves this client."""

    def on_disconnected(self) -> None:
        """The connection has ended, or could not be opened. Messages may have been lost."""

    def on_contact(self) -> None:
        """A node has answered."""

    def on_unavailable(self, error: errors.Unavailable) -> None:
        """A node did not answer or cannot accept tasks now. Other nodes are tried next."""

    def on_fatal_error(self, error: errors.RaftdError) -> None:
        """The cluster refuses to serve this client. Nothing is tried until `start` is called again."""


class RunStream:
    """Keeps a connection to the leader open while it is needed, and for a while after that.

    Args:
        router: finds the nodes.
        observer: sends and receives the messages.
    """

    def __init__(self, router: Router, observer: StreamObserver) -> None:
        self._router = router
        self._observer = observer
        self._received_at_s = 0.0
        self._metadata: tuple[tuple[str, str], ...] = ()  # that of the stream
        self._task: asyncio.Task[None] | None = None
        self._aborted: asyncio.Future[None]  # done when the stream must end
        # This includes the message that is being written. It is None without a stream.
        self._outbox: deque[pb.RunRequest] | None = None
        self._outbox_ready = asyncio.Event()

    @property
    def is_writable(self) -> bool:
        """Whether `write` can be called now. If not, `StreamObserver.send` is called later.

        There is no room while a message is being written. So calls collect in the core, and share the next message.
        """
        return self._outbox is not None and not self._outbox

    def write(self, message: pb.RunRequest) -> None:
        """Send a message."""
        assert self._outbox is not None, "`has_room` must be True"
        if self._metadata != self._router.metadata and not self._aborted.done():
            # A stream acts for the attempt that opened it, and another attempt uses this client now. The core sends
            # the message again on the next stream.
            self._aborted.set_result(None)
        self._outbox.append(message)
        self._outbox_ready.set()

    def start(self) -> None:
        """Open a connection, unless there is one."""
        if self._task is None:
            self._task = asyncio.create_task(self._run())

    def reconnect(self, error: Exception) -> None:
        """End the connection with this error, and use the next node."""
        if not self._aborted.done():
            self._aborted.set_exception(error)

    def stop(self) -> list[asyncio.Task[None]]:
        """Close the connection. Return the asyncio tasks that the caller must wait for."""
        task, self._task = self._task, None
        if task is None or task is asyncio.current_task():
            return []
        task.cancel()
        return [task]

    # --- connections --------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        self._observer.on_contact()  # the timeout for unreachable nodes counts from now, not from the last answer
        failover = Failover(self._router, prefer="leader")
        try:
            while self._task is asyncio.current_task() and not self._observer.is_idle:
                try:
                    await self._run_stream(await failover.next(), failover)
                    failover.restart()  # another node may lead now, and it may have failed in this round
                except errors.Unavailable as error:
                    self._observer.on_unavailable(error)
                    await failover.on_failure(error)
        except errors.RaftdError as error:
            self._observer.on_fatal_error(error)
        finally:
            if self._task is asyncio.current_task():
                self._task = None

    async def _run_stream(self, address: str, failover: Failover) -> None:
        """Use a stream to this node until the stream is idle, or until another node leads."""
        self._metadata = self._router.metadata
        stream = Stream(self._router.stubs(address).scheduler.Run(metadata=self._metadata))
        self._received_at_s = time.monotonic()
        self._aborted = asyncio.get_running_loop().create_future()
        tasks = [
            asyncio.ensure_future(task)
            for task in (
                self._write(stream),
                self._read(stream, failover),
                wait_for_new_leader(
                    self._router, address, self._on_probe
                ),  # a paused leader cannot end the stream
                self._wait_until_idle(),
                self._aborted,
            )
        ]
        try:
            with self._router.map_errors(address):
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
        finally:
            stream.call.cancel()
            for task in tasks:
                task.cancel()
            self._outbox = None
            self._observer.on_disconnected()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _on_probe(self, error: errors.Unavailable | None) -> None:
        if error is None:
            self._observer.on_contact()
        else:
            self._observer.on_unavailable(error)

    async def _wait_until_idle(self) -> None:
        """Return when the stream was not needed for `IDLE_TIMEOUT_S` seconds."""
        while True:
            await asyncio.sleep(IDLE_TIMEOUT_S)
            if self._observer.is_idle and time.monotonic() - self._received_at_s >= IDLE_TIMEOUT_S:
                return

    # --- messages -----------------------------------------------------------------------------------------------------

    async def _write(self, stream: Stream[pb.RunRequest, pb.RunResponse]) -> None:
        """Send messages until the stream ends."""
        await stream.call.wait_for_connection()
        outbox = self._outbox = deque()
        self._observer.on_connected()
        while True:
            self._outbox_ready.clear()
            while outbox and not self._aborted.done():
                await stream.write(outbox[0])
                outbox.popleft()
                self._observer.send()
            await self._outbox_ready.wait()

    async def _read(self, stream: Stream[pb.RunRequest, pb.RunResponse], failover: Failover) -> None:
        """Receive messages until the stream ends."""
        while True:
            response = await stream.read()
            self._received_at_s = time.monotonic()
            if self._observer.on_response(response):
                failover.restart()
