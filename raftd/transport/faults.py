"""Fault injection: simulated network partitions, in which nodes drop the traffic between them.

A *cut* is a pair of node names: everything that the first node sends to the second one is dropped. Both nodes apply it.
All nodes of a local cluster read the same file of cuts, a JSON list of such pairs, which ``raftctl`` writes. So a cut
also reaches nodes that are down or paused, and a restart does not end a partition.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

import msgspec

log = logging.getLogger(__name__)

Cut = tuple[str, str]
"""(from, to): traffic from the first node to the second is dropped."""

POLL_S = 0.1
_NO_CUTS = b"[]"


class _Listener:
    """One subscription. The same function can be subscribed twice, because each listener is equal only to itself."""

    def __init__(self, call: Callable[[], None]) -> None:
        self.call = call


class FaultTable:
    """The cuts (simulated network failures) from and to this node.

    Every lookup reads the file, so a change holds as soon as it is written. This takes a few microseconds. A missing
    file means that nothing is cut. While the file cannot be read, the cuts stay as they were.

    Args:
        local: this node's name.
        file: the file of cuts; None turns fault injection off.
    """

    def __init__(self, local: str, file: Path | None) -> None:
        self._local = local
        self._file = file
        self._content = _NO_CUTS
        self._problem = ""
        self._cuts: frozenset[Cut] = frozenset()
        self._has_cuts = asyncio.Event()
        self._listeners: dict[_Listener, None] = {}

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

    def on_change(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call ``listener`` after every change, until the returned function is called."""
        entry = _Listener(listener)
        self._listeners[entry] = None

        def stop() -> None:
            self._listeners.pop(entry, None)

        return stop

    async def watch(self) -> None:
        """Read the file regularly while something is cut. Runs until it is cancelled.

        The next message notices a new cut. But a stream that a cut has blocked looks nothing up, and waits for its
        listener. Without cuts, an idle node does not wake up for this.
        """
        while True:
            await self._has_cuts.wait()
            await asyncio.sleep(POLL_S)
            self.refresh()

    def refresh(self) -> None:
        """Read the file, and call the listeners if the cuts of this node have changed."""
        cuts = self._read()
        if cuts == self._cuts:
            return
        self._cuts = cuts
        if cuts:
            self._has_cuts.set()
        else:
            self._has_cuts.clear()
        for entry in tuple(self._listeners):
            if entry in self._listeners:
                entry.call()

    def _read(self) -> frozenset[Cut]:
        if self._file is None:
            return self._cuts
        try:
            content = _content_of(self._file)
            if content == self._content:
                return self._cuts
            cuts = msgspec.json.decode(content, type=list[Cut])
        except (OSError, ValueError, msgspec.DecodeError) as error:
            if str(error) != self._problem:
                log.warning("cannot read %s: %s; the cuts stay as they were", self._file, error)
            self._problem = str(error)
            return self._cuts
        self._content, self._problem = content, ""
        return frozenset(cut for cut in cuts if self._local in cut)


def _content_of(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except FileNotFoundError:
        return _NO_CUTS


class StreamGuard:
    """Simulates network failures (cuts) in a stream that must not lose single messages.

    Raft sends lost messages again, so its streams do not need this class. The Attach stream between an executor and the
    leader does, because the state of both ends depends on every message. In a real partition, such a stream would
    break. So after the first dropped message, all later ones are dropped, too. When the cut is removed, the stream is
    ended, and both ends compare their states on the next one.

    Args:
        faults: the injected network faults.
        peer: the node at the other end.
        end: called once if a message was dropped and the cut has been removed.
    """

    def __init__(self, faults: FaultTable, peer: str, end: Callable[[], object]) -> None:
        self._faults = faults
        self._peer = peer
        self._end = end
        self._swallowed = False
        self._unsubscribe = faults.on_change(self._on_change)

    def allows_send(self) -> bool:
        """Return whether to send a message to the peer. False: drop it, as in a network failure."""
        self._swallowed = self._swallowed or self._faults.drops_to(self._peer)
        return not self._swallowed

    def allows_receive(self) -> bool:
        """Return whether to accept a message from the peer. False: drop it, as in a network failure."""
        self._swallowed = self._swallowed or self._faults.drops_from(self._peer)
        return not self._swallowed

    def close(self) -> None:
        """Ignore further changes of the simulated network failures, because the stream has ended. Idempotent."""
        self._unsubscribe()

    def _on_change(self) -> None:
        if self._swallowed and not (self._faults.drops_to(self._peer) or self._faults.drops_from(self._peer)):
            self._unsubscribe()
            self._end()
