"""The ports of local clusters.

A node has three ports: for clients, for other nodes, and for metrics (`node_ports`). In this module, the port of a node
is the first. A node keeps its ports as long as no other program takes one. Ports are chosen outside of the range that
the system uses for outgoing connections: while a cluster is stopped, any connection could take a port of that range.
"""

import errno
import itertools
import random
import socket
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from raftctl.discovery.cluster_files import ClusterDirectory, CorruptState, cluster_names
from raftctl.discovery.cluster_record import HOST, NodeRecord
from raftctl.discovery.locks import lock_cluster
from raftctl.errors import CliError
from raftd.base.addresses import MAX_PORT, node_port

PORTS = range(10_000, MAX_PORT - 1)
EPHEMERAL_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")
DEFAULT_EPHEMERAL_RANGE = range(32_768, 65_536)
"""The ports for outgoing connections if EPHEMERAL_RANGE_FILE does not exist: the defaults of Linux, macOS and the BSDs."""
FALLBACK_ATTEMPTS = 1_000
"""How often to let the system choose a port after all ports in `PORTS` were tried."""


def node_ports(port: int) -> tuple[int, int, int]:
    """Return the ports of a node: for clients, for other nodes, and for metrics."""
    return port, node_port(port), port + 2


def metrics_address(node: NodeRecord) -> str:
    """Return the address at which Prometheus can read the metrics of a node, if the cluster has metrics."""
    return f"{HOST}:{node_ports(node.port)[2]}"


@contextmanager
def reserve_ports(count: int, timeout_s: float) -> Iterator[tuple[int, ...]]:
    """Yield free ports that no cluster of this user has.

    The ``with`` block must write the ports to the record of a cluster. Until the block ends, no other command chooses
    ports. Wait for that command for at most `timeout_s` seconds.
    """
    with lock_cluster(".ports", timeout_s, "the list of ports"):
        yield find_free_ports(count, _find_reserved_ports())


def find_free_ports(count: int, reserved: Collection[int] = ()) -> tuple[int, ...]:
    """Return free ports for `count` nodes. None of their ports is in `reserved`.

    Another program may still take one of them.
    """
    with ExitStack() as stack:
        ports: list[int] = []
        candidates = _candidates()
        while len(ports) < count:
            if (candidate := next(candidates, None)) is None:
                raise CliError(f"{HOST} has not enough free ports", "stop some programs or local clusters")
            sock = stack.enter_context(socket.socket())
            if not _try_bind(sock, candidate):
                sock.close()
                continue
            port, *extra_ports = node_ports(sock.getsockname()[1])
            if {port, *extra_ports} & {*reserved}:
                continue
            if all(_try_bind(stack.enter_context(socket.socket()), extra) for extra in extra_ports):
                ports.append(port)
        return tuple(ports)


def _try_bind(sock: socket.socket, port: int) -> bool:
    """Bind a socket to a loopback port. Return False if this port is not free, but others may be.

    Raises:
        CliError: no port can be used, for example because this machine has only IPv6.
    """
    if port > MAX_PORT:
        return False
    try:
        sock.bind((HOST, port))
    except OSError as error:
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            return False
        raise CliError(
            f"local clusters need the address {HOST}, which this machine does not offer: {error.strerror}",
            f"ip addr add {HOST}/8 dev lo",
        ) from error
    return True


def find_port_conflict(port: int) -> int | None:
    """Return which port of a node is used by another socket, to listen or for an outgoing connection; None if none."""
    for candidate in node_ports(port):
        with socket.socket() as probe:
            # Servers set this option too. Without it, a closed connection in TIME_WAIT would count as using the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if not _try_bind(probe, candidate):
                return candidate
    return None


def is_listening(port: int, host: str = HOST) -> bool:
    """Return whether a program accepts connections on this port."""
    try:
        with socket.create_connection((host, port), timeout=0.5):
            return True
    except OSError:
        return False


def _candidates() -> Iterator[int]:
    """Yield ports in random order, and then 0 a number of times, which lets the system choose a port."""
    ports = list({*PORTS}.difference(_read_ephemeral_range()))
    random.shuffle(ports)
    yield from ports
    yield from itertools.repeat(0, FALLBACK_ATTEMPTS)


def _read_ephemeral_range() -> range:
    try:
        first, last = EPHEMERAL_RANGE_FILE.read_text(encoding="ascii").split()
    except OSError:
        return DEFAULT_EPHEMERAL_RANGE
    return range(int(first), int(last) + 1)


def _find_reserved_ports() -> set[int]:
    """Return all ports of the local clusters of this user, also of stopped ones."""
    ports: set[int] = set()
    for name in cluster_names():
        try:
            record = ClusterDirectory(name).read()
        except CorruptState:
            continue
        if record is not None:
            ports |= {port for node in record.nodes for port in node_ports(node.port)}
    return ports
