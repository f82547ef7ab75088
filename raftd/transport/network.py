"""The peers of this node: their addresses, and a ``RaftSender`` for each.

The node's loop sends all Raft messages with ``Network``. A message to a node whose address is not known is dropped.
Raft sends it again if that is necessary.

The known addresses are those of the members, and of other nodes that have sent messages to this one. Without these, a
node that is just joining could not answer any node, and a node with an old log could not answer newer members.
"""

from __future__ import annotations

import asyncio
import socket
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from raftd.base.addresses import split_address
from raftd.base.backoff import until_next_multiple_s
from raftd.errors import RaftdError
from raftd.raft.messages import Message
from raftd.raft.types import NodeId
from raftd.transport.channels import LocalNode, RemoteNode
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import CONNECT_TIMEOUT_S
from raftd.transport.raft_sender import RaftSender

MAX_LEARNED_PEERS = 16
"""This node remembers the addresses of this many senders that it does not know as members, so that it can answer them.

If there are more, the one that has been silent for longest is forgotten.
"""

LINGER_S = 3.0
"""How long queued messages are still sent to a removed peer, so that it learns of its removal (thesis §4.2.2)."""

PROBE_INTERVAL_S = 2.0
"""How often a node without a leader contacts its peers. This is longer than an election usually takes."""


EXIT_PROBE_DELAYS_S = (0.0, 0.005, 0.02, 0.05)
"""The pauses before each attempt to connect to a peer whose stream has ended."""


class Network:
    """Sends Raft's messages.

    Args:
        incarnation: returns the latest incarnation of this node.
        linger_s: how long queued messages are still sent to a removed peer.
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
        self._recorded: dict[NodeId, RemoteNode] = {}
        """The members as in the last call of `set_members`."""
        self._learned: OrderedDict[NodeId, RemoteNode] = OrderedDict()
        self._linger_timers: dict[NodeId, asyncio.TimerHandle] = {}
        """For each removed peer, the timer that stops sending to it. Until then, its queued messages are still sent."""
        self._closing: set[asyncio.Task[None]] = set()
        self.on_unreachable: Callable[[NodeId], None] = lambda _: None
        self.on_rejected: Callable[[NodeId, RaftdError], None] = lambda _, __: None
        """Called with the store id of a peer that refuses this node's messages, and with the reason."""
        self.on_exited: Callable[[NodeId], None] = lambda _: None
        """Called with the store id of a peer whose process has ended."""

    def remote(self, store_id: NodeId) -> RemoteNode | None:
        """Return the node with this store id: a member, or another node that has sent messages. None if unknown."""
        return self._remotes.get(store_id) or self._learned.get(store_id)

    async def set_members(self, members: Iterable[RemoteNode]) -> None:
        """Set the peers. Connect again to those with a new address, and close removed ones after ``linger_s``.

        If a peer has moved, ``learn`` may have set its new address while ``members`` still contains the old one. So an
        address in ``members`` is used only if it has changed since the last call.
        """
        peers = {remote.store_id: remote for remote in members if remote.store_id != self._local.store_id}
        recorded, self._recorded = self._recorded, dict(peers)
        for store_id, remote in peers.items():
            if recorded.get(store_id) == remote:
                peers[store_id] = self._remotes[store_id]
        previous, self._remotes = self._remotes, peers
        loop = asyncio.get_running_loop()
        for store_id in previous.keys() - peers.keys():
            self._linger_timers[store_id] = loop.call_later(self._linger_s, self._close_sender, store_id)
        for store_id, remote in peers.items():
            self._learned.pop(store_id, None)
            if self._ensure_sender(remote):
                # Connect now. Otherwise a follower would connect to the other followers only when it asks for their
                # votes, and the election would take longer.
                self._senders[store_id].probe()

    def learn(self, remote: RemoteNode) -> None:
        """Remember the address from which a store has sent messages, even if this node does not know it as a member."""
        store_id = remote.store_id
        if store_id == self._local.store_id or not remote.address:
            return
        if store_id in self._remotes:
            self._remotes[store_id] = remote
            self._ensure_sender(remote)
            if not self._senders[store_id].connected:
                # The node has restarted, so the connection that `set_members` opened is broken.
                self._senders[store_id].probe()
            return
        self._learned[store_id] = remote
        self._learned.move_to_end(store_id)
        self._ensure_sender(remote)
        while len(self._learned) > MAX_LEARNED_PEERS:
            oldest, _ = self._learned.popitem(last=False)
            self._close_sender(oldest)

    def _ensure_sender(self, remote: RemoteNode) -> bool:
        """Make sure that there is a ``RaftSender`` for this peer and address. Return whether it is new."""
        store_id = remote.store_id
        timer = self._linger_timers.pop(store_id, None)
        if timer is not None:
            timer.cancel()
        sender = self._senders.get(store_id)
        if sender is not None and sender.remote != remote:
            self._close_sender(store_id)
            sender = None
        if sender is not None:
            return False
        self._senders[store_id] = RaftSender(
            self._local, self._incarnation, remote, self._faults, self._on_unreachable, self._on_rejected
        )
        return True

    def _close_sender(self, store_id: NodeId) -> None:
        """Close the ``RaftSender`` of this peer."""
        self._linger_timers.pop(store_id, None)
        task = asyncio.ensure_future(self._senders.pop(store_id).close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages, each to its receiver. Messages for the same receiver are sent together. Never blocks."""
        by_receiver: dict[NodeId, list[Message]] = {}
        for message in messages:
            by_receiver.setdefault(message.receiver, []).append(message)
        for receiver, group in by_receiver.items():
            sender = self._senders.get(receiver)
            if sender is not None:
                sender.send(group)

    def _on_unreachable(self, store_id: NodeId) -> None:
        # The senders get this method and not `on_unreachable` itself, because the node sets that attribute later.
        self.on_unreachable(store_id)

    def _on_rejected(self, store_id: NodeId, error: RaftdError) -> None:
        self.on_rejected(store_id, error)

    def connection_lost(self, store_id: NodeId) -> None:
        """Find out whether the process of a peer has ended. Called when its stream to this node has ended.

        If no process listens on the port of the peer, its machine refuses a connection. If there is no answer at all,
        the reason is not known: the process may be paused, or the network may be broken.
        """
        remote = self.remote(store_id)
        if remote is not None and not self._faults.drops_from(remote.name):
            task = asyncio.ensure_future(self._probe_exit(remote))
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    async def _probe_exit(self, remote: RemoteNode) -> None:
        # When a process ends, its connections may break a moment before its port is closed. So check the port several
        # times.
        for delay_s in EXIT_PROBE_DELAYS_S:
            await asyncio.sleep(delay_s)
            if await is_connection_refused(remote.address):
                self.on_exited(remote.store_id)
                return

    async def probe_peers_while(
        self, condition: Callable[[], bool], every_s: float = PROBE_INTERVAL_S
    ) -> None:
        """Contact all peers regularly, but only when ``condition`` returns true. Runs until cancelled.

        A node that was removed while it was down learns about its removal in this way: the other nodes send it no
        messages, but they refuse the messages that it sends. Each refusal shows that one more member knows about the
        removal.
        """
        while True:
            await asyncio.sleep(until_next_multiple_s(every_s))
            if condition():
                for sender in self._senders.values():
                    sender.probe()

    async def probe_relocated(self, moved: Sequence[RemoteNode], condition: Callable[[], bool]) -> None:
        """Contact these peers at their new addresses, but only when ``condition`` returns true. Runs until cancelled.

        Needed if several nodes got new addresses while they were down: the addresses in the log are then wrong for all
        of them. The new addresses are tried repeatedly, because applying the log can restore an old one.
        """
        while True:
            if condition():
                for remote in moved:
                    self.learn(remote)
            await asyncio.sleep(until_next_multiple_s(PROBE_INTERVAL_S))

    async def close(self) -> None:
        """End every stream; returns when the last has ended."""
        for timer in self._linger_timers.values():
            timer.cancel()
        for store_id in tuple(self._senders):
            self._close_sender(store_id)
        # `_close_sender` closes each ``RaftSender`` in an asyncio task. Wait for these tasks, because a ``RaftSender`` that is
        # not closed tries to connect for ever.
        await asyncio.gather(*self._closing)


async def is_connection_refused(address: str) -> bool:
    """Return whether the machine at ``host:port`` refuses a connection, because no process listens there."""
    loop = asyncio.get_running_loop()
    host, port = split_address(address)
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            try:
                # If the host is an IP address, this call is enough. asyncio looks up names in a thread, which takes
                # 10 ms on a busy machine.
                targets = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
            except socket.gaierror:
                targets = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            for family, kind, protocol, _, target in targets:
                with socket.socket(family, kind, protocol) as connection:
                    connection.setblocking(False)
                    with suppress(ConnectionRefusedError):
                        await loop.sock_connect(connection, target)
                        return False
    except (OSError, TimeoutError):
        return False
    return True
