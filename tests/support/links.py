"""Emulates a virtual host's network link: delay, loss, a rate limit and silently dropped connections.

    with network("m1", "w1", directory=tmp_path) as hosts, emulated_link(hosts["w1"]) as link:
        link.shape = Shape(rtt_ms=30, mbit_per_s=3)

A thread relays Ethernet frames between two TAP devices, because many kernels lack netem. Unlike with a TCP proxy,
handshakes, congestion control, retransmissions and TCP timeouts all see the link.

    the host's programs -- eth0 -- relay thread -- outer -- bridge -- uplink -- the switch
"""

import ctypes
import fcntl
import os
import random
import select
import struct
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.hosts import Host

_TUNSETIFF = 0x400454CA
_IFF_TAP_NO_PI = 0x1002
_MAX_FRAME_BYTES = 2048
_STOP_POLL_S = 0.1

_REWIRE = """
set -e
ip address flush dev eth0
ip link set eth0 down
ip link set eth0 name uplink
ip link add name bridge type bridge
ip link set dev bridge arp off up  # or it would answer for eth0, and frames would bypass the relay
ip link set uplink master bridge up
ip link set outer master bridge txqueuelen 10000 up
ip link set inner name eth0
ip address add {address}/24 dev eth0
ip link set eth0 txqueuelen 10000 up
"""

Connection = frozenset[bytes]
"""The two endpoints of a TCP connection, each a packed address and port."""


@dataclass(frozen=True)
class Shape:
    """A link's properties. All but the round-trip time apply to each direction separately.

    Attributes:
        loss: the probability that a frame is dropped.
        buffer_ms: a frame that would wait longer than this for the rate limit is dropped.
    """

    rtt_ms: float = 0.0
    mbit_per_s: float = float("inf")
    loss: float = 0.0
    buffer_ms: float = 100.0


@dataclass
class _Direction:
    """The frames on their way to one device, with their arrival times."""

    target: int
    frames: deque[tuple[float, bytes]] = field(default_factory=deque)
    busy_until_s: float = 0.0


class Link:
    """A link, which is perfect until its `shape` is replaced."""

    def __init__(self) -> None:
        self.shape = Shape()
        self._traffic: Counter[Connection] = Counter()
        self._dropped: frozenset[Connection] = frozenset()
        self._lock = threading.Lock()

    def traffic(self) -> Counter[Connection]:
        """Return the bytes that each TCP connection has carried, in both directions and including headers."""
        with self._lock:
            return self._traffic.copy()

    def drop_connections(self) -> None:
        """Discard all further frames of the existing connections, like a NAT gateway that has lost its state."""
        self._dropped = frozenset(self.traffic())

    def relay(self, inner: int, outer: int, stopped: threading.Event) -> None:
        """Relay frames between two TAP devices until `stopped` is set."""
        directions = {inner: _Direction(outer), outer: _Direction(inner)}
        while not stopped.is_set():
            timeout_s = _STOP_POLL_S
            for direction in directions.values():
                frames, now_s = direction.frames, time.monotonic()
                while frames and frames[0][0] <= now_s:
                    os.write(direction.target, frames.popleft()[1])
                if frames:
                    timeout_s = min(timeout_s, frames[0][0] - now_s)
            readable, _, _ = select.select(directions, (), (), timeout_s)
            for source in readable:
                self._enqueue(os.read(source, _MAX_FRAME_BYTES), directions[source])

    def _enqueue(self, frame: bytes, direction: _Direction) -> None:
        shape, connection, now_s = self.shape, _parse_connection(frame), time.monotonic()
        is_full = direction.busy_until_s - now_s > shape.buffer_ms / 1000
        if is_full or connection in self._dropped or random.random() < shape.loss:
            return
        direction.busy_until_s = max(direction.busy_until_s, now_s) + 8 * len(frame) / (
            1e6 * shape.mbit_per_s
        )
        direction.frames.append((direction.busy_until_s + shape.rtt_ms / 2000, frame))
        if connection is not None:
            with self._lock:
                self._traffic[connection] += len(frame)


def _parse_connection(frame: bytes) -> Connection | None:
    """Return a frame's connection, or None unless it is TCP over IPv4 without IP options."""
    if frame[12:15] != b"\x08\x00\x45" or frame[23] != 6:
        return None
    return frozenset((frame[26:30] + frame[34:36], frame[30:34] + frame[36:38]))


def _create_tap(host: Host, name: str) -> int:
    """Move this thread into the host's network namespace, and return the descriptor of a new TAP device there."""
    with Path(f"/proc/{host.pid}/ns/net").open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace of {host.name}")
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP_NO_PI))
    return descriptor


@contextmanager
def emulated_link(host: Host) -> Iterator[Link]:
    """Route all traffic of a new host through a `Link`. On exit, the host is left without a network.

    To partition the host, use ``Shape(loss=1)`` instead of `Host.unplug`.
    """
    link, stopped = Link(), threading.Event()
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        inner, outer = (thread.submit(_create_tap, host, name).result() for name in ("inner", "outer"))
        stack.callback(os.close, inner)
        stack.callback(os.close, outer)
        host.run(_REWIRE.format(address=host.address))
        relay = thread.submit(link.relay, inner, outer, stopped)
        try:
            yield link
        finally:
            stopped.set()
            relay.result()
