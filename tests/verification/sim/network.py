"""Simulated network for Raft messages, RPCs and executor streams.

Raft messages can be delayed, reordered, duplicated, replayed, dropped or blocked by a partition. Streams and RPCs
behave like connections: they deliver everything in order until they break.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Generic, Literal, Protocol, TypeVar, cast

from raftd.errors import OutcomeUnknown, PeerUnreachable, RaftdError, Unavailable
from raftd.raft.messages import AppendEntries, AppendEntriesReply, Message, RequestVote, RequestVoteReply
from raftd.scheduler.attach.messages import AttachDown, AttachUp
from tests.verification.sim.loop import NO_PROCESS, Process, SimulatedLoop, sleep
from tests.verification.sim.trace import Trace

T = TypeVar("T")

REPLAY_BUFFER_SIZE = 60
PEER_TIMEOUT_S = 10.0
RESET_DELAY_S = 0.5


class Host(Protocol):
    """The network's interface to a node process."""

    @property
    def store_id(self) -> int:
        """The node's store id."""

    @property
    def process(self) -> Process:
        """The node's simulated process."""

    def deliver(self, message: Message) -> None:
        """Receive a Raft message."""

    def on_unreachable(self, store_id: int) -> None:
        """Handle a Raft message that could not be delivered."""

    def on_peer_exited(self, store_id: int) -> None:
        """Handle the exit of a peer's process."""

    async def serve_attach(self, stream: AttachPipe) -> None:
        """Serve a stream that an executor has opened."""


class NetworkConditions:
    """Current network quality, degraded by faults.

    Attributes:
        min_delay_s, max_delay_s: latency range.
        drop: dropped messages per thousand.
        duplicate: duplicated messages per thousand.
        reorder: whether messages can be reordered.
        late: messages per thousand that are delayed by seconds.
        drop_responses: dropped RPC responses per thousand.
        slow_links_s: by store id, the extra time that a node's link needs for each message, and for each Start.
    """

    def __init__(self) -> None:
        self.min_delay_s = 0.0005
        self.max_delay_s = 0.004
        self.heal()

    def heal(self) -> None:
        """Restore a healthy network."""
        self.drop = 0
        self.duplicate = 0
        self.reorder = False
        self.late = 0
        self.drop_responses = 0
        self.slow_links_s: dict[int, float] = {}


class Network:
    """Connects a cluster's nodes and clients."""

    def __init__(self, loop: SimulatedLoop, rng: Random, trace: Trace) -> None:
        self.loop = loop
        self.conditions = NetworkConditions()
        self.blocked_links: set[tuple[int, int]] = set()
        self.hosts: dict[int, Host] = {}
        self.on_acknowledged: Callable[[Host], None] = lambda _: None
        """Called when a node receives an acknowledgement of its entries."""
        self.calls: dict[_Call, None] = {}
        self._rng = rng
        self._trace = trace
        self._last_s: dict[tuple[int, int], float] = {}
        self._replay_buffer: list[Message] = []
        self._pipes: dict[AttachPipe, None] = {}

    # Raft messages.

    def send(self, sender: Host, messages: Sequence[Message]) -> None:
        """Send Raft messages, subject to partitions and network conditions."""
        if sender.process.fenced:
            return
        conditions = self.conditions
        rng = self._rng
        for message in messages:
            self._save_for_replay(message)
            if (message.sender, message.receiver) in self.blocked_links:
                continue
            if conditions.drop and rng.randrange(1000) < conditions.drop:
                self._trace.count("message dropped")
                continue
            self._transmit(message)
            if conditions.duplicate and rng.randrange(1000) < conditions.duplicate:
                self._trace.count("duplicate delivered")
                self._transmit(message)

    def replay(self, count: int) -> None:
        """Redeliver old messages."""
        for message in self._rng.sample(self._replay_buffer, min(count, len(self._replay_buffer))):
            self._trace.count("replay delivered")
            self.loop.call_later(self._rng.random() * 0.05, self._deliver, message, context=NO_PROCESS)

    def clear_replay_buffer(self) -> None:
        self._replay_buffer.clear()

    def _save_for_replay(self, message: Message) -> None:
        if len(self._replay_buffer) < REPLAY_BUFFER_SIZE:
            self._replay_buffer.append(message)
        elif self._rng.randrange(8) == 0:
            self._replay_buffer[self._rng.randrange(REPLAY_BUFFER_SIZE)] = message

    def _transmit(self, message: Message) -> None:
        conditions = self.conditions
        when = self.loop.time() + self.delay_s() + self.link_delay_s(message.sender, message.receiver)
        if conditions.late and self._rng.randrange(1000) < conditions.late:
            when += self._rng.random() * 3
            self._trace.count("reordered")
        else:
            link = (message.sender, message.receiver)
            last = self._last_s.get(link, 0.0)
            if when < last:
                if conditions.reorder:
                    self._trace.count("reordered")
                else:
                    when = last
            self._last_s[link] = max(last, when)
        self.loop.call_at(when, self._deliver, message, context=NO_PROCESS)

    def _deliver(self, message: Message) -> None:
        if (message.sender, message.receiver) in self.blocked_links:
            return
        host = self.hosts.get(message.receiver)
        if host is None:
            sender = self.hosts.get(message.sender)
            if sender is not None and self._rng.randrange(4) == 0:
                sender.process.call_soon(sender.on_unreachable, message.receiver)
            return
        self._trace.log(format_message(message))
        host.process.call_soon(host.deliver, message)
        if isinstance(message, AppendEntriesReply) and message.success and not message.heartbeat:
            self.on_acknowledged(host)

    def delay_s(self) -> float:
        """Return the latency of the next delivery."""
        conditions = self.conditions
        return conditions.min_delay_s + self._rng.random() * (conditions.max_delay_s - conditions.min_delay_s)

    def link_delay_s(self, sender: int, receiver: int) -> float:
        """Return the extra latency if either node has a slow link."""
        slow_s = self.conditions.slow_links_s
        return max(slow_s.get(sender, 0), slow_s.get(receiver, 0)) if slow_s and sender != receiver else 0

    # Partitions.

    def drop_streams(self, store_id: int) -> None:
        """Silently drop an executor's open connections, as a firewall does. New ones work."""
        for pipe in self._pipes:
            if pipe.client.store_id == store_id:
                pipe.lost_data = True

    def partition(self, sender: int, receiver: int) -> None:
        """Create a one-way partition from sender to receiver."""
        self.blocked_links.add((sender, receiver))

    def heal(self) -> None:
        """Heal all partitions, and break streams that lost data, as ``raftd.transport.partitions`` does."""
        self.blocked_links.clear()
        for pipe in tuple(self._pipes):
            if pipe.lost_data:
                pipe.fail(Unavailable("network partitioned"))

    def heal_node(self, store_id: int) -> None:
        """Heal all partitions that involve this node."""
        self.blocked_links = {link for link in self.blocked_links if store_id not in link}
        for pipe in tuple(self._pipes):
            if pipe.lost_data and store_id in (pipe.client.store_id, pipe.server.store_id):
                pipe.fail(Unavailable("network partitioned"))

    def is_partitioned(self, sender: int, receiver: int) -> bool:
        """Return whether this direction is partitioned."""
        return (sender, receiver) in self.blocked_links

    # Node lifecycle.

    def add_host(self, host: Host) -> None:
        """Make a node reachable."""
        self.hosts[host.store_id] = host

    def remove_host(self, host: Host, *, silently: bool) -> None:
        """Make a node unreachable.

        Args:
            silently: the whole machine is down, so peers see no connection reset.
        """
        if self.hosts.get(host.store_id) is host:
            del self.hosts[host.store_id]
        if not silently:
            for peer in self.hosts.values():
                self.loop.call_later(
                    self.delay_s(), self._notify_exit, peer, host.store_id, context=NO_PROCESS
                )
        for call in tuple(self.calls):
            if call.host is host:
                call.break_connection(self.delay_s() if not silently else 1.0)
        for pipe in tuple(self._pipes):
            if pipe.client is host or pipe.server is host:
                pipe.on_endpoint_exited(silently)

    def _notify_exit(self, host: Host, store_id: int) -> None:
        """Notify a node that a peer's process has exited, unless they are partitioned."""
        if store_id not in self.hosts and not self.is_partitioned(store_id, host.store_id):
            self._trace.count("peer exit detected")
            host.process.call_soon(host.on_peer_exited, store_id)

    # RPCs.

    async def call(
        self,
        store_id: int,
        handler: Callable[[Host], Awaitable[T]],
        timeout_s: float,
        *,
        breaks_after_s: float | None = None,
    ) -> T:
        """Send an RPC to a node.

        Args:
            breaks_after_s: delay after which a lost response breaks the connection; None for never.

        Raises:
            Unavailable: the node was unreachable, and the RPC had no effect.
            OutcomeUnknown: the node was reached, but its response was lost.
            RaftdError: the node returned an error.
        """
        await sleep(self.delay_s())
        host = self.hosts.get(store_id)
        if host is None:
            raise Unavailable("connection refused")
        call = _Call(self, host, breaks_after_s)
        self.calls[call] = None
        response: asyncio.Future[T] = self.loop.create_future()

        async def serve() -> None:
            try:
                result = await handler(host)
            except RaftdError as error:
                call.respond(_make_resolver(response, None, error))
            else:
                call.respond(_make_resolver(response, result, None))

        call.on_broken = _make_resolver(response, None, OutcomeUnknown("the connection broke"))
        host.process.start(serve)
        try:
            async with asyncio.timeout(timeout_s):
                return await response
        except TimeoutError:
            raise OutcomeUnknown("timed out") from None
        finally:
            self.calls.pop(call, None)

    async def call_peer(self, sender: Host, store_id: int, handler: Callable[[Host], Awaitable[T]]) -> T:
        """Send an RPC from one node to another, subject to partitions.

        Raises:
            Unavailable: the node was unreachable, or its response was lost.
            RaftdError: the node returned an error.
        """
        if sender.process.fenced:
            raise Unavailable("this process has exited")
        if self.is_partitioned(sender.store_id, store_id):
            await sleep(RESET_DELAY_S)
            raise Unavailable("network partitioned")
        # A lost response fails the RPC after ``RESET_DELAY_S``, like a broken TCP connection.
        result = await self.call(store_id, handler, PEER_TIMEOUT_S, breaks_after_s=RESET_DELAY_S)
        if self.is_partitioned(store_id, sender.store_id):
            await sleep(RESET_DELAY_S)
            raise Unavailable("network partitioned")
        return result

    def should_drop_response(self) -> bool:
        """Decide whether to drop the next RPC response."""
        lost = self._rng.randrange(1000) < self.conditions.drop_responses
        if lost:
            self._trace.count("response dropped")
        return lost

    # Executor streams.

    def open_pipe(self, client: Host, server_id: int) -> AttachPipe:
        """Open a stream from an executor to the leader.

        Raises:
            Unavailable: the server is down.
        """
        server = self.hosts.get(server_id)
        if server is None:
            raise Unavailable("connection refused")
        pipe = AttachPipe(self, client, server)
        self._pipes[pipe] = None
        self._trace.count("stream opened")
        server.process.start(lambda: server.serve_attach(pipe))
        return pipe

    def remove_pipe(self, pipe: AttachPipe) -> None:
        """Stop tracking a closed stream."""
        self._pipes.pop(pipe, None)


class _Call:
    def __init__(self, network: Network, host: Host, breaks_after_s: float | None) -> None:
        self._network = network
        self._breaks_after_s = breaks_after_s
        self.host = host
        self.on_broken: Callable[[], None] = lambda: None

    def respond(self, resolve: Callable[[], None]) -> None:
        if self.host.process.fenced:
            return
        if not self._network.should_drop_response():
            self._network.loop.call_later(self._network.delay_s(), resolve, context=NO_PROCESS)
        elif self._breaks_after_s is not None:
            self.break_connection(self._breaks_after_s)

    def break_connection(self, after_s: float) -> None:
        self._network.loop.call_later(after_s, self.on_broken, context=NO_PROCESS)


class AttachPipe:
    """An Attach stream between an executor and the leader.

    Messages arrive in order. Once a partition drops one, no later message arrives, and the stream breaks when the
    partition heals.
    """

    def __init__(self, network: Network, client: Host, server: Host) -> None:
        self.client = client
        self.server = server
        self.lost_data = False
        self._network = network
        self._up = _Inbox[AttachUp]()
        self._down = _Inbox[AttachDown]()
        self._last_s = {"up": 0.0, "down": 0.0}

    # The executor's side of the stream (``raftd.executor.config.AttachStream``).

    async def send(self, message: AttachUp) -> None:
        if self._down.stopped:
            raise Unavailable("the stream is closed")
        self._transmit("up", lambda: self._up.put(message))

    async def receive(self) -> AttachDown:
        message = await self._down.get()
        if message is None:
            raise PeerUnreachable("the stream is closed")
        return message

    async def close(self) -> None:
        self._down.close(None)
        self._transmit("up", lambda: self._up.close(None))
        self._network.remove_pipe(self)

    # The leader's side of the stream.

    def __aiter__(self) -> AttachPipe:
        return self

    async def __anext__(self) -> AttachUp:
        message = await self._up.get()
        if message is None:
            raise StopAsyncIteration
        return message

    async def write(self, message: AttachDown) -> None:
        if busy_s := len(message.start) * self._network.link_delay_s(
            self.server.store_id, self.client.store_id
        ):
            await sleep(busy_s)  # flow control: later messages queue up in the session
        self._transmit("down", lambda: self._down.put(message))

    def abort(self, error: RaftdError) -> None:
        """Abort the stream from the leader's side."""
        self._transmit("down", lambda: self._down.close(error))

    # Faults.

    def fail(self, error: RaftdError) -> None:
        """Break the connection and notify both ends."""
        self._network.remove_pipe(self)
        self.client.process.call_soon(self._down.close, error)
        self.server.process.call_soon(self._up.close, None)

    def on_endpoint_exited(self, silently: bool) -> None:
        """Close the stream because one end has exited. Unless ``silently``, notify the other end."""
        self._network.remove_pipe(self)
        if silently or self.lost_data:
            return
        after_s = self._network.delay_s()
        error = Unavailable("the connection broke")
        self.client.process.call_later(after_s, self._down.close, error)
        self.server.process.call_later(after_s, self._up.close, None)

    def _transmit(self, direction: Literal["up", "down"], deliver: Callable[[], None]) -> None:
        sender, receiver = (self.client, self.server) if direction == "up" else (self.server, self.client)
        if sender.process.fenced:
            return
        self.lost_data = self.lost_data or self._network.is_partitioned(sender.store_id, receiver.store_id)
        if self.lost_data:
            return
        delay_s = self._network.delay_s() + self._network.link_delay_s(sender.store_id, receiver.store_id)
        when = max(self._network.loop.time() + delay_s, self._last_s[direction])
        self._last_s[direction] = when
        self._network.loop.call_at(when, self._arrive, receiver, deliver, context=NO_PROCESS)

    def _arrive(self, receiver: Host, deliver: Callable[[], None]) -> None:
        if not receiver.process.fenced:
            receiver.process.call_soon(deliver)


class _Inbox(Generic[T]):
    """Receive buffer for one end of a stream."""

    def __init__(self) -> None:
        self.stopped = False
        self._messages: deque[T] = deque()
        self._error: RaftdError | None = None
        self._arrived = asyncio.Event()

    def put(self, message: T) -> None:
        if not self.stopped:
            self._messages.append(message)
            self._arrived.set()

    def close(self, error: RaftdError | None) -> None:
        if not self.stopped:
            self.stopped = True
            self._error = error
            self._arrived.set()

    async def get(self) -> T | None:
        while not self._messages:
            if self.stopped:
                if self._error is not None:
                    raise self._error
                return None
            self._arrived.clear()
            await self._arrived.wait()
        return self._messages.popleft()


def _make_resolver(
    future: asyncio.Future[T], result: T | None, error: RaftdError | None
) -> Callable[[], None]:
    def resolve() -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(cast(T, result))

    return resolve


def format_message(message: Message) -> str:
    """Format a message as a trace line."""
    link = f"{message.sender}>{message.receiver} t{message.term}"
    match message:
        case AppendEntries():
            kind = "heartbeat" if message.heartbeat else f"append +{len(message.entries)}"
            return (
                f"{link} {kind} after {message.prev_log_index}/{message.prev_log_term} commit {message.leader_commit} "
                f"round {message.round}"
            )
        case AppendEntriesReply():
            if message.heartbeat:
                return f"{link} acknowledges heartbeat round {message.round}"
            if message.success:
                return f"{link} acknowledges {message.match_index}"
            return f"{link} rejects {message.reject_index} hint {message.hint_index}/{message.hint_term}"
        case RequestVote():
            kind = "pre-vote" if message.pre_vote else "vote"
            return f"{link} requests a {kind} with {message.last_log_index}/{message.last_log_term}"
        case RequestVoteReply():
            kind = "pre-vote" if message.pre_vote else "vote"
            return f"{link} {'grants' if message.granted else 'denies'} a {kind}"
        case _:
            return f"{link} {message}"
