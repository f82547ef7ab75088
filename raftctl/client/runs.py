"""The connection to the leader on which a client submits tasks and receives their results.

`NodeSearch` decides which node to try next. `Runs` keeps the connection open while it is needed. If it
breaks, `Runs` opens one to the next node. `call_core` decides what is sent, and what is sent again.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from typing import Protocol

from grpc import aio

from raftctl.client import errors
from raftctl.client.channel import RoundTimes, Router
from raftctl.client.leaders import until_replaced
from raftd.pb import scheduler_pb2 as pb
from raftd.transport.connection import Call, Connection, connect, raise_reason

LINGER_S = 10.0  # keep an idle connection this long: the next submission often comes soon
BLOCKED_S = 10.0  # if nodes answer, but accept no connection for this long, a firewall is the reason


class Observer(Protocol):
    """Uses the connection. Its methods are called on the event loop and must not block."""

    @property
    def is_idle(self) -> bool:
        """Whether no connection is needed now."""

    def connected(self) -> None:
        """A connection is open. `Runs.write` can be called."""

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


class NodeSearch:
    """Decides which node to connect to. All times are readings of the same clock, in seconds."""

    def __init__(self) -> None:
        self._tried: set[str] = set()  # nodes that failed since a node last accepted or completed a task
        self.blocked: set[str] = set()  # nodes that answer, but whose port for connections cannot be reached
        self._blocked_since_s = math.inf  # when the first of them was found after the last connection

    def next(self, addresses: Sequence[str]) -> str | None:
        """Return the first of these nodes that did not fail. None if all have failed: then try all again."""
        address = next((one for one in addresses if one not in self._tried | self.blocked), None)
        if address is None:
            self._tried.clear()
            self.blocked.clear()
        return address

    def on_failure(self, address: str, why: errors.Unavailable, now_s: float) -> None:
        """Use other nodes first. Raise `why` if a firewall has blocked connections for too long."""
        self._tried.add(address)
        if isinstance(why, errors.PortUnreachable):
            self.blocked.add(address)
            self._blocked_since_s = min(self._blocked_since_s, now_s)
            if now_s - self._blocked_since_s >= BLOCKED_S:
                raise why

    def on_connected(self) -> None:
        """Forget that connections were blocked."""
        self._blocked_since_s = math.inf

    def on_progress(self) -> None:
        """Trust all nodes again, because the cluster handles tasks."""
        self._tried.clear()


class _EndError(Exception):
    """The connection is not needed any more, or another node leads."""


class Runs:
    """Keeps a connection to the leader open while it is needed, and for a while after that.

    Args:
        router: finds the nodes.
        observer: sends and receives the messages.
    """

    def __init__(self, router: Router, observer: Observer) -> None:
        self._router = router
        self._observer = observer
        self._search = NodeSearch()
        self._times = RoundTimes()
        self._received_at_s = 0.0
        self._serving: asyncio.Task[None] | None = None
        self._end: asyncio.Future[None]  # done when the stream must end
        self._connection: Connection | None = None

    @property
    def has_room(self) -> bool:
        """Whether `write` can be called now. If not, `Observer.send` is called later."""
        return self._connection is not None and not self._connection.is_full

    def write(self, message: pb.RunRequest) -> None:
        """Send a message."""
        assert self._connection is not None, "`has_room` must be True"
        self._connection.write(message.SerializeToString())

    def start(self) -> None:
        """Open a connection, unless there is one."""
        if self._serving is None:
            self._serving = asyncio.create_task(self._serve())

    def leave(self, why: Exception) -> None:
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
        self._search, self._times = NodeSearch(), RoundTimes()
        try:
            while self._serving is asyncio.current_task() and not self._observer.is_idle:
                if (address := self._search.next(self._router.order())) is None:
                    await self._times.pause(math.inf)
                    continue
                try:
                    await self._router.reach(address, self._times.probe_s)
                    # If `reach` has found out that another node leads, use that one.
                    if address == self._search.next(self._router.order()):
                        await self._stream(address)
                except errors.Unavailable as error:
                    self._search.on_failure(address, error, _now_s())
                    self._observer.interrupted(error)
        except errors.RaftdError as error:
            self._observer.failed(error)
        finally:
            if self._serving is asyncio.current_task():
                self._serving = None

    async def _stream(self, address: str) -> None:
        """Use a stream to this node until the stream is idle, or until another node leads."""
        call: Call = self._router.stubs(address).scheduler.Run(
            pb.ConnectRequest(), metadata=self._router.metadata
        )
        self._received_at_s = _now_s()
        self._end = asyncio.get_running_loop().create_future()
        works = [
            asyncio.ensure_future(work)
            for work in (
                self._exchange(call, address),
                self._end_when_replaced(address),
                self._end_when_idle(),
                self._end,
            )
        ]
        try:
            with self._router.detecting_close():
                done, _ = await asyncio.wait(works, return_when=asyncio.FIRST_EXCEPTION)
                for work in done:
                    work.result()
        except _EndError:
            return
        except aio.AioRpcError as error:
            raise self._router.note_failure(address, error) from error
        finally:
            call.cancel()
            for work in works:
                work.cancel()
            if self._connection is not None:
                self._connection.close()  # at once: no message may arrive after `disconnected`
                self._connection = None
            self._observer.disconnected()
            await asyncio.gather(*works, return_exceptions=True)

    async def _end_when_replaced(self, address: str) -> None:
        """End the stream when another node leads. A leader that is paused or isolated cannot end it itself."""
        while True:
            await until_replaced(self._router, address, self._report)
            if self._router.leader_address not in self._search.blocked:
                raise _EndError

    def _report(self, why: errors.Unavailable | None) -> None:
        if why is None:
            self._observer.heard()
        else:
            self._observer.interrupted(why)

    async def _end_when_idle(self) -> None:
        """End the stream when it was not needed for `LINGER_S` seconds."""
        while True:
            await asyncio.sleep(LINGER_S)
            if self._observer.is_idle and _now_s() - self._received_at_s >= LINGER_S:
                raise _EndError

    # --- messages -----------------------------------------------------------------------------------------------------

    async def _exchange(self, call: Call, address: str) -> None:
        """Connect, and receive messages until the connection ends. Always raises an error."""
        connection = self._connection = await connect(
            call,
            address,
            lambda frame: self._take_in(pb.RunResponse.FromString(frame)),
            self._router.encryption,
            self._router.store_id(address),
        )
        self._search.on_connected()
        connection.on_room = self._observer.send
        self._observer.connected()
        await connection.ended
        await raise_reason(call)
        self._router.note_silence(address)
        raise errors.NodeUnreachable(f"the connection to {self._router.name_of(address)} was lost")

    def _take_in(self, response: pb.RunResponse) -> None:
        self._received_at_s = _now_s()
        if self._observer.received(response):
            self._search.on_progress()
            self._times = RoundTimes()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
