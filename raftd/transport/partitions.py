"""Fault injection: simulated network partitions.

A *blocked link* is an ordered pair of node names; all traffic from the first to the second is dropped. ``raftctl``
writes the blocked links as a JSON list to a file shared by all nodes of a local cluster, so partitions also apply to
nodes that are down or frozen, and survive restarts.

Raft messages are dropped individually (``raft_sender``, ``raftd.services.consensus``). All other RPCs fail: the client
does not start new ones (``peer_client``), and the server aborts those in progress
(``raftd.rpc.authentication.certificate_auth``, ``raftd.services.scheduler.attach_stream``).
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from pathlib import Path

from raftd.base.bounded_read import decode, read_small

log = logging.getLogger(__name__)

BlockedLink = tuple[str, str]
"""(from, to): traffic from the first node to the second is dropped."""

_NO_BLOCKED_LINKS = b"[]"


class FaultTable:
    """The injected blocked links that involve this node.

    Every lookup rereads the file, which takes a few microseconds, so changes take effect immediately. A missing file
    means no blocked links. An unreadable file leaves the current blocked links in place.

    Args:
        local: this node's name.
        file: the partitions file; None disables fault injection.
    """

    def __init__(self, local: str, file: Path | None) -> None:
        self._local = local
        self._file = file
        self._content = _NO_BLOCKED_LINKS
        self._last_error = ""
        self._blocked_links: frozenset[BlockedLink] = frozenset()
        self._listeners: list[Callable[[], None]] = []

    @property
    def enabled(self) -> bool:
        """Whether this node was started with fault injection."""
        return self._file is not None

    @property
    def blocked_links(self) -> tuple[BlockedLink, ...]:
        """The blocked links that involve this node, sorted."""
        self.refresh()
        return tuple(sorted(self._blocked_links))

    def drops_to(self, peer: str) -> bool:
        """Return whether messages from this node to ``peer`` are dropped."""
        self.refresh()
        return (self._local, peer) in self._blocked_links

    def drops_from(self, peer: str) -> bool:
        """Return whether messages from ``peer`` to this node are dropped."""
        self.refresh()
        return (peer, self._local) in self._blocked_links

    def is_partitioned(self, peer: str) -> bool:
        """Return whether either direction is blocked. Like a real connection, an RPC needs both."""
        return self.drops_to(peer) or self.drops_from(peer)

    def on_change(self, listener: Callable[[], None]) -> None:
        """Register a listener, to be called when a lookup detects a change."""
        self._listeners.append(listener)

    def refresh(self) -> None:
        """Reread the file, and notify the listeners if this node's blocked links have changed."""
        blocked_links = self._read()
        if blocked_links == self._blocked_links:
            return
        self._blocked_links = blocked_links
        for listener in self._listeners:
            listener()

    def _read(self) -> frozenset[BlockedLink]:
        # This runs for every message. The file is usually missing, and ``access`` is cheaper than a failed ``open``.
        if self._file is None or (not self._blocked_links and not os.access(self._file, os.F_OK)):
            return self._blocked_links
        try:
            content = _read_partitions_file(self._file)
            if content == self._content:
                return self._blocked_links
            blocked_links = decode(content, list[BlockedLink])
        except (OSError, ValueError) as error:
            if str(error) != self._last_error:
                log.warning("cannot read %s: %s; keeping the current partitions", self._file, error)
            self._last_error = str(error)
            return self._blocked_links
        self._content, self._last_error = content, ""
        return frozenset(link for link in blocked_links if self._local in link)


def _read_partitions_file(file: Path) -> bytes:
    try:
        return read_small(file)
    except FileNotFoundError:
        return _NO_BLOCKED_LINKS
