"""The headers that identify nodes in calls between them, and the options of connections between nodes.

Calls of clients do not have these headers. That is how a node distinguishes them from calls of other nodes.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

import grpc
from msgspec import Struct

from raftd import __version__
from raftd.security import tls
from raftd.security.tls import TlsConfig
from raftd.wire.stream import MAX_MESSAGE_BYTES

RECONNECT_MAX_MS = 500
"""The longest pause before connecting again. gRPC's default is 120 s, too long after a partition has healed."""

CONNECT_TIMEOUT_MS = 2_000
"""The timeout of one attempt to connect. Without it, gRPC may give up after 100 ms, too early on a busy machine."""

FROM_NAME = "raftd-from"
FROM_STORE = "raftd-from-store"
TO_STORE = "raftd-to-store"
CLUSTER = "raftd-cluster"

VERSION_KEY = "raftd-version"
"""The version of the caller, which can also be a client."""

USER_KEY = "raftd-user"
"""The name that a client gives itself. Metadata only contains ASCII, so the name is quoted as in URLs."""

NODE_KEY = "raftd-node"
"""With this key, a client asks a member to pass ``NodeInfo`` on to the node with this name."""


Metadata = tuple[tuple[str, str], ...]


class LocalNode(Struct, frozen=True):
    """This node, as it presents itself to other nodes.

    Attributes:
        encryption: its certificate, and the signing certificates that it accepts.
        tokens: the cluster's token for each of ``TlsConfig.keys``; empty on a worker. Nodes never send them.
        address: the address that it serves on.
        start: a random number that this process chose when it started, so that others notice a restart; 0 if unknown.
        own_starts: the numbers of all starts in the data directory of a member; only needed for Raft's streams.
    """

    cluster_id: int
    store_id: int
    name: str
    tls: TlsConfig
    tokens: dict[str, str] = {}
    address: str = ""
    start: int = 0
    own_starts: Container[int] = ()


class RemoteNode(Struct, frozen=True):
    """Another node, as this node knows it; ``store_id`` is 0 if unknown."""

    name: str
    store_id: int
    address: str


def hex_id(number: int) -> str:
    """Return a cluster id or store id as people see it."""
    return f"{number:016x}"


def rpc_metadata(local: LocalNode, remote: RemoteNode) -> Metadata:
    """Return the metadata of a call from this node to another one. It has no token: the certificate is the proof."""
    pairs = [
        (CLUSTER, hex_id(local.cluster_id)),
        (FROM_NAME, local.name),
        (FROM_STORE, hex_id(local.store_id)),
        (VERSION_KEY, __version__),
    ]
    if remote.store_id:
        pairs.append((TO_STORE, hex_id(remote.store_id)))
    return tuple(pairs)


class CallerIdentity(Struct, frozen=True):
    """The sender of an incoming call, from its metadata; ``name`` is empty for a client."""

    name: str = ""
    store_id: int = 0
    cluster_id: int = 0
    receiver_store_id: int = 0


def caller_identity(metadata: Mapping[str, str | bytes]) -> CallerIdentity:
    """Return the sender's identity from the metadata of an incoming call; malformed numbers become 0."""

    def number(key: str) -> int:
        try:
            return int(str(metadata.get(key, "0")), 16)
        except ValueError:
            return 0

    return CallerIdentity(
        name=str(metadata.get(FROM_NAME, "")),
        store_id=number(FROM_STORE),
        cluster_id=number(CLUSTER),
        receiver_store_id=number(TO_STORE),
    )


_SHORT_PING_TIMEOUT: list[tuple[str, int | str]] = [
    # How long to wait for the answer to a ping. The default is a minute; `grpc.keepalive_timeout_ms` has no effect on
    # it.
    ("grpc.http2.ping_timeout_ms", 5_000),
    # Do not measure the bandwidth. gRPC would send pings for that while it receives data. On a slow connection, other
    # data can delay the answer for longer than the timeout above. gRPC would then close a working connection.
    ("grpc.http2.bdp_probe", 0),
]


def channel_options(*, bulk: bool = False) -> list[tuple[str, int | str]]:
    """Return the options of a channel between nodes.

    Keepalive notices a peer that disappeared without closing its connection. The local subchannel pool keeps the
    connections of different purposes apart, so that large transfers never share a connection with Raft.

    Args:
        bulk: the channel carries large transfers. The answer to a ping may have to wait for them, so the timeout is a
            minute, and the sender checks the progress itself. Without ``bulk``, a connection is closed if the peer has
            been silent for 15 s.
    """
    return [
        *([] if bulk else _SHORT_PING_TIMEOUT),
        ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
        ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # Despite its name, this is the timeout of one attempt to connect.
        ("grpc.min_reconnect_backoff_ms", CONNECT_TIMEOUT_MS),
        ("grpc.max_reconnect_backoff_ms", RECONNECT_MAX_MS),
        ("grpc.keepalive_time_ms", 10_000),
        ("grpc.keepalive_timeout_ms", 5_000),  # how long data may stay unacknowledged
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_http_proxy", 0),
    ]


def open_channel(
    address: str, tls_config: TlsConfig, store_id: int = 0, *, bulk: bool = False
) -> grpc.aio.Channel:
    """Open a channel with a connection of its own, which the caller must close.

    Args:
        address, secured, store_id: see ``raftd.security.tls.open_channel``.
        bulk: see ``channel_options``.
    """
    return tls.open_channel(address, channel_options(bulk=bulk), tls_config, store_id)
