"""Allocates loopback ports that do not collide between concurrent test processes."""

import atexit
import functools
import itertools
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress

PORTS_PER_PROCESS = 400


@functools.cache
def _reserve_port_range() -> tuple[socket.socket, Iterator[int]]:
    """Reserve a port range for this process. Return the socket that locks it and an iterator over its ports.

    The socket binds the first port, so other test processes move on to the next range. All ranges lie below the local
    cluster ports and the ephemeral ports.
    """
    for first in range(2_000, 10_000, PORTS_PER_PROCESS):
        claim = socket.socket()
        try:
            claim.bind(("127.0.0.1", first))
        except OSError:
            claim.close()
            continue
        atexit.register(claim.close)
        return claim, itertools.cycle(range(first + 1, first + PORTS_PER_PROCESS - 2, 3))
    raise AssertionError("no free port range")


def free_ports(count: int) -> list[int]:
    """Return distinct free loopback ports, each followed by two more free ports for peers and metrics.

    A port is not reused until this process has cycled through its range.
    """
    _, candidates = _reserve_port_range()
    ports: list[int] = []
    while len(ports) < count:
        port = next(candidates)
        with ExitStack() as stack, suppress(OSError):  # another program uses one of them
            for number in range(port, port + 3):
                probe = stack.enter_context(socket.socket())
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # ignore TIME_WAIT, as servers do
                probe.bind(("127.0.0.1", number))
            ports.append(port)
    return ports


def free_port() -> int:
    """Return one free port; see `free_ports`."""
    return free_ports(1)[0]
