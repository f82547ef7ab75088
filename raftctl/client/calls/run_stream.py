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

    def connected(self) -> None:
        """A connection is open. `RunStream.write` can be called."""

    def send(self) -> None:
        """The connection has room for more messages."""

    def received(self, response: pb.RunResponse) -> bool:
        """The cluster has sent a message. Return whether it serves this client."""

    def disconnected(self) -> None:
        """The connection has ended, or could not be opened. Messages may have been lost."""

    def heard(self) -> None:
        """A node has answered."""

    def interrupted(self, why: errors.Unavailable) -> None:
        """A node did not answer or cannot accept tasks now. Other nodes are tried next."""

    def failed(self, error: errors.RaftdError) -> None:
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
        self._serving: asyncio.Task[None] | None = None
        self._end: asyncio.Future[None]  # done when the stream must end
        # This includes the message that is being written. It is None without a stream.
        self._unsent: deque[pb.RunRequest] | None = None
        self._has_unsent = asyncio.Event()

    @property
    def has_room(self) -> bool:
        """Whether `write` can be called now. If not, `StreamObserver.send` is called later.

        There is no room while a message is being written. So calls collect in the core, and share the next message.
        """
        return self._unsent is not None and not self._unsent

    def write(self, message: pb.RunRequest) -> None:
        """Send a message."""
        assert self._unsent is not None, "`has_room` must be True"
        if self._metadata != self._router.metadata and not self._end.done():
            # A stream acts for the attempt that opened it, and another attempt uses this client now. The core sends
            # the message again on the next stream.
            self._end.set_result(None)
        self._unsent.append(message)
        self._has_unsent.set()

    def start(self) -> None:
        """Open a connection, unless there is one."""
        if self._serving is None:
            self._serving = asyncio.create_task(self._serve())

    def reconnect(self, why: Exception) -> None:
        """End the connection with this error, and use the next node."""
        if not self._end.done():
            self._end.set_exception(why)

    def stop(self) -> list[asyncio.Task[None]]:
        """Close the connection. Return the asyncio tasks that the caller must wait for."""
        serving, self._serving = self._serving, None
        if serving is None or serving is asyncio.current_task():
            return []
        serving.cancel()
        return [serving]

    # --- connections --------------------------------------------------------------------------------------------------

    async def _serve(self) -> None:
        self._observer.heard()  # the timeout for unreachable nodes counts from now, not from the last answer
        tries = Failover(self._router, prefer="leader")
        try:
            while self._serving is asyncio.current_task() and not self._observer.is_idle:
                try:
                    await self._stream(await tries.next(), tries)
                    tries.restart()  # another node may lead now, and it may have failed in this round
                except errors.Unavailable as error:
                    self._observer.interrupted(error)
                    await tries.on_failure(error)
        except errors.RaftdError as error:
            self._observer.failed(error)
        finally:
            if self._serving is asyncio.current_task():
                self._serving = None

    async def _stream(self, address: str, tries: Failover) -> None:
        """Use a stream to this node until the stream is idle, or until another node leads."""
        self._metadata = self._router.metadata
        stream = Stream(self._router.stubs(address).scheduler.Run(metadata=self._metadata))
        self._received_at_s = time.monotonic()
        self._end = asyncio.get_running_loop().create_future()
        works = [
            asyncio.ensure_future(work)
            for work in (
                self._write(stream),
                self._read(stream, tries),
                wait_for_new_leader(
                    self._router, address, self._report
                ),  # a paused leader cannot end the stream
                self._until_idle(),
                self._end,
            )
        ]
        try:
            with self._router.map_errors(address):
                done, _ = await asyncio.wait(works, return_when=asyncio.FIRST_COMPLETED)
                for work in done:
                    work.result()
        finally:
            stream.call.cancel()
            for work in works:
                work.cancel()
            self._unsent = None
            self._observer.disconnected()
            await asyncio.gather(*works, return_exceptions=True)

    def _report(self, why: errors.Unavailable | None) -> None:
        if why is None:
            self._observer.heard()
        else:
            self._observer.interrupted(why)

    async def _until_idle(self) -> None:
        """Return when the stream was not needed for `IDLE_TIMEOUT_S` seconds."""
        while True:
            await asyncio.sleep(IDLE_TIMEOUT_S)
            if self._observer.is_idle and time.monotonic() - self._received_at_s >= IDLE_TIMEOUT_S:
                return

    # --- messages -----------------------------------------------------------------------------------------------------

    async def _write(self, stream: Stream[pb.RunRequest, pb.RunResponse]) -> None:
        """Send messages until the stream ends."""
        await stream.call.wait_for_connection()
        unsent = self._unsent = deque()
        self._observer.connected()
        while True:
            self._has_unsent.clear()
            while unsent and not self._end.done():
                await stream.write(unsent[0])
                unsent.popleft()
                self._observer.send()
            await self._has_unsent.wait()

    async def _read(self, stream: Stream[pb.RunRequest, pb.RunResponse], tries: Failover) -> None:
        """Receive messages until the stream ends."""
        while True:
            response = await stream.read()
            self._received_at_s = time.monotonic()
            if self._observer.received(response):
                tries.restart()
