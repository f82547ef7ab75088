"""Node identity metadata and gRPC channel options for node-to-node RPCs.

Clients do not send the identity metadata, which is how a node tells them apart from peers.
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
"""The maximum reconnect backoff. gRPC's default of 120 s would delay recovery after a partition heals."""

CONNECT_TIMEOUT_MS = 2_000
"""The timeout per connection attempt. Without it, gRPC may give up after 100 ms, too soon on a busy machine."""

_ACK_TIMEOUT_MS = 5_000

FROM_NAME = "raftd-from"
FROM_STORE = "raftd-from-store"
TO_STORE = "raftd-to-store"
CLUSTER = "raftd-cluster"

VERSION_KEY = "raftd-version"
"""The caller's version. Sent by both nodes and clients."""

USER_KEY = "raftd-user"
"""A client's self-declared user name, percent-encoded because metadata must be ASCII."""

NODE_KEY = "raftd-node"
"""Tells a member to proxy a client's ``NodeInfo`` request to the named node."""


Metadata = tuple[tuple[str, str], ...]


class LocalNode(Struct, frozen=True):
    """This node's identity and credentials.

    Attributes:
        tls: the node's certificate and the signing certificates that it trusts.
        tokens: the cluster token for each of ``TlsConfig.keys``; empty on a worker. Nodes never send them.
        address: the address that the node serves on.
        start_id: a random per-process id that lets peers detect a restart; 0 if unknown.
        start_history: all start ids recorded in a member's data directory. Used only by Raft streams.
    """

    cluster_id: int
    store_id: int
    name: str
    tls: TlsConfig
    tokens: dict[str, str] = {}
    address: str = ""
    start_id: int = 0
    start_history: Container[int] = ()


class RemoteNode(Struct, frozen=True):
    """A peer's identity and address. ``store_id`` is 0 if unknown."""

    name: str
    store_id: int
    address: str


def hex_id(value: int) -> str:
    """Format a cluster id or store id for display."""
    return f"{value:016x}"


def rpc_metadata(local: LocalNode, remote: RemoteNode) -> Metadata:
    """Return the metadata for an RPC to a peer. There is no token, since nodes authenticate by certificate."""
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
    """The sender identity in an incoming RPC's metadata. ``name`` is empty for a client."""

    name: str = ""
    store_id: int = 0
    cluster_id: int = 0
    receiver_store_id: int = 0


def caller_identity(metadata: Mapping[str, str | bytes]) -> CallerIdentity:
    """Parse the sender identity from RPC metadata. Malformed ids become 0."""

    def read_id(key: str) -> int:
        try:
            return int(str(metadata.get(key, "0")), 16)
        except ValueError:
            return 0

    return CallerIdentity(
        name=str(metadata.get(FROM_NAME, "")),
        store_id=read_id(FROM_STORE),
        cluster_id=read_id(CLUSTER),
        receiver_store_id=read_id(TO_STORE),
    )


def channel_options(*, bulk: bool = False, timeout_s: float = 0) -> list[tuple[str, int | str]]:
    """Return the options for a node-to-node channel.

    Keepalive detects half-open connections. The local subchannel pool disables connection sharing between channels, so
    bulk transfers never share a connection with Raft.

    Args:
        bulk: the channel carries large transfers. These can delay ping acks, so the ping timeout stays at one minute
            and the sender must detect stalls itself. Other channels drop an unresponsive peer after 15 s.
        timeout_s: raises the timeouts for connecting and for acknowledgements to at least this.
    """
    timeout_ms = min(round(1000 * timeout_s), 2**31 - 1)  # gRPC takes a C int
    ack_timeout_ms = max(_ACK_TIMEOUT_MS, timeout_ms)
    ping_options = [
        # The ping timeout defaults to one minute and is not affected by `grpc.keepalive_timeout_ms`.
        ("grpc.http2.ping_timeout_ms", ack_timeout_ms),
        # Disable bandwidth probing, which sends pings while data is arriving. On a slow link, the ack can queue behind
        # that data for longer than the timeout above, and gRPC would close a healthy connection.
        ("grpc.http2.bdp_probe", 0),
        # The flow control window is then fixed. The default of 64 KiB starves a distant worker of large arguments, but
        # a lease renewal cannot overtake what is in the window: this much takes 1.4 s at 3 Mbit/s.
        ("grpc.http2.lookahead_bytes", 512 * 1024),
    ]
    return [
        *([] if bulk else ping_options),
        ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
        ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # Despite its name, this is the timeout per connection attempt.
        ("grpc.min_reconnect_backoff_ms", max(CONNECT_TIMEOUT_MS, timeout_ms)),
        ("grpc.max_reconnect_backoff_ms", RECONNECT_MAX_MS),
        ("grpc.keepalive_time_ms", 10_000),
        ("grpc.keepalive_timeout_ms", ack_timeout_ms),  # how long data may stay unacknowledged
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_http_proxy", 0),
    ]


def open_channel(
    address: str, tls_config: TlsConfig, store_id: int = 0, *, bulk: bool = False, timeout_s: float = 0
) -> grpc.aio.Channel:
    """Open a channel on a dedicated connection. The caller must close it.

    Args:
        address, tls_config, store_id: see ``raftd.security.tls.open_channel``.
        bulk, timeout_s: see ``channel_options``.
    """
    return tls.open_channel(address, channel_options(bulk=bulk, timeout_s=timeout_s), tls_config, store_id)
