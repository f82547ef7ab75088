"""Fault injection: simulated network partitions, in which nodes drop the traffic between them.

A *cut* is a pair of node names: everything that the first node sends to the second one is dropped.
All nodes of a local cluster read the same file of cuts, a JSON list of such pairs, which ``raftctl`` writes. So a cut
also reaches nodes that are down or paused, and a restart does not end a partition.

A cut drops the messages of Raft one by one (``raft_sender``, ``raftd.services.consensus``). It ends all other
calls: the caller does not begin one (``caller``), and the other node ends those that are open
(``raftd.rpc.authentication.certificate_auth``, ``raftd.services.scheduler.attach_stream``).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

from raftd.base.bounded_read import decode, read_small

log = logging.getLogger(__name__)

Cut = tuple[str, str]
"""(from, to): traffic from the first node to the second is dropped."""

_NO_CUTS = b"[]"


class FaultTable:
    """The cuts (simulated network failures) from and to this node.

    Every lookup reads the file, so a change holds as soon as it is written. This takes a few microseconds. A missing
    file means that nothing is cut. While the file cannot be read, keeping the current partitions.

    Args:
        local: the name of this node.
        file: the file of cuts; None turns fault injection off.
    """

    def __init__(self, local: str, file: Path | None) -> None:
        self._local = local
        self._file = file
        self._content = _NO_CUTS
        self._last_error = ""
        self._cuts: frozenset[Cut] = frozenset()
        self._listeners: list[Callable[[], None]] = []

    @property
    def enabled(self) -> bool:
        """Whether this node was started with fault injection."""
        return self._file is not None

    @property
    def cuts(self) -> tuple[Cut, ...]:
        """All cuts that this node applies, sorted."""
        self.refresh()
        return tuple(sorted(self._cuts))

    def drops_to(self, peer: str) -> bool:
        """Return whether messages from this node to ``peer`` are dropped."""
        self.refresh()
        return (self._local, peer) in self._cuts

    def drops_from(self, peer: str) -> bool:
        """Return whether messages from ``peer`` to this node are dropped."""
        self.refresh()
        return (peer, self._local) in self._cuts

    def is_partitioned(self, peer: str) -> bool:
        """Return whether one of the two directions is cut. Like a real connection, a call needs both."""
        return self.drops_to(peer) or self.drops_from(peer)

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` whenever a lookup has found that the cuts have changed."""
        self._listeners.append(listener)

    def refresh(self) -> None:
        """Read the file, and call the listeners if the cuts of this node have changed."""
        cuts = self._read()
        if cuts == self._cuts:
            return
        self._cuts = cuts
        for listener in self._listeners:
            listener()

    def _read(self) -> frozenset[Cut]:
        if self._file is None:
            return self._cuts
        try:
            content = _read_cuts_file(self._file)
            if content == self._content:
                return self._cuts
            cuts = decode(content, list[Cut])
        except (OSError, ValueError) as error:
            if str(error) != self._last_error:
                log.warning("cannot read %s: %s; keeping the current partitions", self._file, error)
            self._last_error = str(error)
            return self._cuts
        self._content, self._last_error = content, ""
        return frozenset(cut for cut in cuts if self._local in cut)


def _read_cuts_file(file: Path) -> bytes:
    try:
        return read_small(file)
    except FileNotFoundError:
        return _NO_CUTS
