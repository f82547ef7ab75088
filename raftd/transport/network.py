"""The outbound Raft transport: a peer address book with one ``RaftSender`` per peer.

Messages to unknown peers are dropped; Raft retransmits as needed.

Addresses come from the cluster configuration and are also learned from incoming messages. Without the latter, a joining
node could not reply to anyone, and a node with a stale log could not reply to newer members.
"""

from __future__ import annotations

import asyncio
import socket
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from raftd.base.addresses import split_address
from raftd.base.background import BackgroundTasks
from raftd.base.backoff import until_next_multiple_s
from raftd.errors import ConfigError, RaftdError
from raftd.raft.messages import Message
from raftd.raft.types import NodeId
from raftd.transport.channels import LocalNode, RemoteNode
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import CONNECT_TIMEOUT_S
from raftd.transport.raft_sender import RaftSender

MAX_LEARNED_PEERS = 16
"""How many non-member addresses to retain for replies. The least recently seen is evicted first."""

LINGER_S = 3.0
"""How long to keep sending to a removed peer, so that it learns of its removal (thesis §4.2.2)."""

PROBE_INTERVAL_S = 2.0
"""How often a leaderless node probes its peers. Longer than a typical election."""


EXIT_PROBE_DELAYS_S = (0.0, 0.005, 0.02, 0.05)
"""The delay before each connection attempt when checking whether a disconnected peer has exited."""


class Network:
    """Routes outgoing Raft messages to per-peer senders.

    Args:
        incarnation: returns this node's current incarnation.
        linger_s: see ``LINGER_S``.
    """

    def __init__(
        self, local: LocalNode, incarnation: Callable[[], int], faults: FaultTable, linger_s: float = LINGER_S
    ) -> None:
        self._local = local
        self._incarnation = incarnation
        self._faults = faults
        self._linger_s = linger_s
        self._senders: dict[NodeId, RaftSender] = {}
        self._remotes: dict[NodeId, RemoteNode] = {}
        self._configured: dict[NodeId, RemoteNode] = {}
        """The peers as last passed to ``set_members``."""
        self._learned: OrderedDict[NodeId, RemoteNode] = OrderedDict()
        self._linger_timers: dict[NodeId, asyncio.TimerHandle] = {}
        """Timers that close the senders of removed peers."""
        self._tasks = BackgroundTasks()
        self.on_unreachable: Callable[[NodeId], None] = lambda _: None
        self.on_rejected: Callable[[NodeId, RaftdError], None] = lambda _, __: None
        """Called with a peer's store id and the error when it rejects this node's messages."""
        self.on_exited: Callable[[NodeId], None] = lambda _: None
        """Called with a peer's store id when its process has exited."""

    def remote(self, store_id: NodeId) -> RemoteNode | None:
        """Resolve a store id to a member or a learned peer; None if unknown."""
        return self._remotes.get(store_id) or self._learned.get(store_id)

    async def set_members(self, members: Iterable[RemoteNode]) -> None:
        """Update the peer set: reconnect on address changes, and close removed peers after ``linger_s``.

        An address from ``learn`` can be newer than the one in ``members``, so the latter takes precedence only if it
        has changed since the previous call.
        """
        peers = {remote.store_id: remote for remote in members if remote.store_id != self._local.store_id}
        configured, self._configured = self._configured, dict(peers)
        for store_id, remote in peers.items():
            if configured.get(store_id) == remote:
                peers[store_id] = self._remotes[store_id]
        previous, self._remotes = self._remotes, peers
        loop = asyncio.get_running_loop()
        for store_id in previous.keys() - peers.keys():
            self._linger_timers[store_id] = loop.call_later(self._linger_s, self._close_sender, store_id)
        for store_id, remote in peers.items():
            self._learned.pop(store_id, None)
            if self._ensure_sender(remote):
                # Connect eagerly. Followers would otherwise first connect to each other to request votes, which would
                # slow down elections.
                self._senders[store_id].probe()

    def learn(self, remote: RemoteNode) -> None:
        """Record a sender's address, whether or not it is a known member."""
        store_id = remote.store_id
        if store_id == self._local.store_id or not remote.address:
            return
        if store_id in self._remotes:
            self._remotes[store_id] = remote
            self._ensure_sender(remote)
            if not self._senders[store_id].connected:
                # The peer has restarted, which broke the connection that `set_members` opened.
                self._senders[store_id].probe()
            return
        self._learned[store_id] = remote
        self._learned.move_to_end(store_id)
        self._ensure_sender(remote)
        while len(self._learned) > MAX_LEARNED_PEERS:
            oldest, _ = self._learned.popitem(last=False)
            self._close_sender(oldest)

    def _ensure_sender(self, remote: RemoteNode) -> bool:
        """Create or replace a peer's sender unless it matches ``remote``. Return whether one was created."""
        store_id = remote.store_id
        timer = self._linger_timers.pop(store_id, None)
        if timer is not None:
            timer.cancel()
        sender = self._senders.get(store_id)
        if sender is not None:
            if sender.remote == remote:
                return False
            self._close_sender(store_id)
        self._senders[store_id] = RaftSender(
            self._local, self._incarnation, remote, self._faults, self._on_unreachable, self._on_rejected
        )
        return True

    def _close_sender(self, store_id: NodeId) -> None:
        """Close a peer's sender in the background."""
        self._linger_timers.pop(store_id, None)
        self._tasks.spawn(self._senders.pop(store_id).close())

    def send(self, messages: Iterable[Message]) -> None:
        """Queue messages, batched by receiver. Never blocks."""
        by_receiver: dict[NodeId, list[Message]] = {}
        for message in messages:
            by_receiver.setdefault(message.receiver, []).append(message)
        for receiver, group in by_receiver.items():
            sender = self._senders.get(receiver)
            if sender is not None:
                sender.send(group)

    def _on_unreachable(self, store_id: NodeId) -> None:
        # Late binding: the node may assign `on_unreachable` after the senders are created.
        self.on_unreachable(store_id)

    def _on_rejected(self, store_id: NodeId, error: RaftdError) -> None:
        self.on_rejected(store_id, error)

    def connection_lost(self, store_id: NodeId) -> None:
        """Check whether a peer has exited after its inbound stream closed.

        A refused connection shows that nothing is listening on its port. A timeout is inconclusive: the process may be
        paused, or the network may be down.
        """
        remote = self.remote(store_id)
        if remote is not None and not self._faults.drops_from(remote.name):
            self._tasks.spawn(self._probe_exit(remote))

    async def _probe_exit(self, remote: RemoteNode) -> None:
        # An exiting process can drop its connections just before it closes its listening socket, so probe repeatedly.
        for delay_s in EXIT_PROBE_DELAYS_S:
            await asyncio.sleep(delay_s)
            if await is_connection_refused(remote.address):
                self.on_exited(remote.store_id)
                return

    async def probe_peers_while(
        self, condition: Callable[[], bool], interval_s: float = PROBE_INTERVAL_S
    ) -> None:
        """Probe all peers periodically whenever ``condition`` holds. Runs until cancelled.

        This is how a node that was removed while down finds out: its peers no longer contact it, but they reject its
        probes. Each rejection confirms that another member knows about the removal.
        """
        while True:
            await asyncio.sleep(until_next_multiple_s(interval_s))
            if condition():
                for sender in self._senders.values():
                    sender.probe()

    async def probe_relocated(self, remotes: Sequence[RemoteNode], condition: Callable[[], bool]) -> None:
        """Probe peers at their new addresses whenever ``condition`` holds. Runs until cancelled.

        This is needed when several nodes changed address while down, leaving the log stale for all of them. The
        addresses are reapplied periodically because log replay can restore the old ones.
        """
        while True:
            if condition():
                for remote in remotes:
                    self.learn(remote)
            await asyncio.sleep(until_next_multiple_s(PROBE_INTERVAL_S))

    async def close(self) -> None:
        """Close all streams and wait for them to shut down."""
        for timer in self._linger_timers.values():
            timer.cancel()
        for store_id in tuple(self._senders):
            self._close_sender(store_id)
        # Senders close in the background. Wait for them, since an unclosed sender would reconnect forever.
        await asyncio.gather(*self._tasks)


async def is_connection_refused(address: str) -> bool:
    """Return whether connecting to ``host:port`` is refused, meaning that nothing is listening."""
    loop = asyncio.get_running_loop()
    try:
        host, port = split_address(address)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            try:
                # Fast path for IP literals. asyncio resolves names in a thread, which takes 10 ms on a busy machine.
                targets = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
            except socket.gaierror:
                targets = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            for family, kind, protocol, _, target in targets:
                with socket.socket(family, kind, protocol) as connection:
                    connection.setblocking(False)
                    with suppress(ConnectionRefusedError):
                        await loop.sock_connect(connection, target)
                        return False
    except (OSError, ConfigError, UnicodeError):  # the peer may have announced a malformed address
        return False
    return True
