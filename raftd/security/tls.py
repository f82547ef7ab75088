"""TLS configuration and peer identity.

Each cluster has its own CA, which issues a certificate to every node (``raftd.security.certificates``). The subject
alternative names (SANs) are logical names rather than addresses, so a certificate survives an address change:

- ``<store id>.raftd``: the node's store. Other nodes verify this name, since they know which store they are dialing.
- ``<cluster id>.cluster.raftd``: members only. Clients know only addresses and verify this name, so they never send a
  token to a worker.
- ``<id>.<index>.invitation.raftd``: workers only. Members check that this invitation still admits the worker.

A node listens on two ports: PORT for clients, which authenticate with tokens, and PORT+1 for nodes (mutual TLS).

``open_channel`` alone determines how gRPC connects. No token or key is sent before the peer's certificate is verified.
"""

from __future__ import annotations

import hashlib
import os
import re
import ssl
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

import grpc
from msgspec import Struct

from raftd.base.addresses import node_port
from raftd.errors import ConfigError, PeerUnreachable, WrongIdentity

Options = Sequence[tuple[str, int | str]]

_STORE_NAME = r"([0-9a-f]{16})\.raftd"
_CLUSTER_NAME = r"([0-9a-f]{16})\.cluster\.raftd"
_INVITATION_NAME = r"([0-9a-f]{32})\.([0-9]{1,18})\.invitation\.raftd"
_SIGNER_NAME = r"raftd cluster ([0-9a-f]{16})"


def store_name(store_id: int) -> str:
    """Return the SAN that identifies a store."""
    return f"{store_id:016x}.raftd"


def cluster_name(cluster_id: int) -> str:
    """Return the SAN shared by all members of a cluster."""
    return f"{cluster_id:016x}.cluster.raftd"


def signer_name(cluster_id: int) -> str:
    """Return the common name of a cluster's CA."""
    return f"raftd cluster {cluster_id:016x}"


def pem_blocks(bundle: bytes) -> list[bytes]:
    """Split a PEM bundle into its keys and certificates."""
    return re.findall(rb"-----BEGIN .*?-----END [^\n]*\n", bundle, re.DOTALL)


def key_id(certificate: bytes) -> str:
    """Derive a signing key's short id from its certificate."""
    return hashlib.sha256(certificate).hexdigest()[:16]


class CertificateSubject(Struct, frozen=True):
    """The node that a certificate was issued to.

    Attributes:
        cluster_id: a member's cluster; None for a worker.
        invitation: a worker's invitation id.
        invited_index: an upper bound on the log index at which the invitation was created.
    """

    store_id: int
    cluster_id: int | None = None
    invitation: str = ""
    invited_index: int = 0

    @property
    def is_member(self) -> bool:
        """Whether the node is a member rather than a worker."""
        return self.cluster_id is not None

    @property
    def names(self) -> tuple[str, ...]:
        """The certificate's SANs."""
        cluster = () if self.cluster_id is None else (cluster_name(self.cluster_id),)
        invites = (f"{self.invitation}.{self.invited_index}.invitation.raftd",) if self.invitation else ()
        return (store_name(self.store_id), *cluster, *invites)


def parse_subject(names: Iterable[bytes]) -> CertificateSubject:
    """Parse the SANs of a verified certificate.

    Raises:
        WrongIdentity: they do not identify a node.
    """
    sans = [name.decode("ascii", "replace") for name in names]
    stores = [int(match[1], 16) for san in sans if (match := re.fullmatch(_STORE_NAME, san))]
    clusters = [int(match[1], 16) for san in sans if (match := re.fullmatch(_CLUSTER_NAME, san))]
    invites = [(match[1], int(match[2])) for san in sans if (match := re.fullmatch(_INVITATION_NAME, san))]
    if len(stores) != 1 or len(sans) > 2 or len(sans) != len(stores) + len(clusters) + len(invites):
        raise WrongIdentity(f"not a node certificate: its names are {', '.join(sans) or 'missing'}")
    if invites:
        return CertificateSubject(stores[0], None, *invites[0])
    return CertificateSubject(stores[0], clusters[0] if clusters else None)


_STALE_MEMBER_HINT = "copy token, signing_certificates and signing_key from another member's join file"
_CLOCK_HINT = "check both machines' clocks, then restart the node: raftd run --join-file FILE"
_WRONG_PEER = "is a worker, or not the expected node", "use the address of a member"
_TLS_ERRORS = (
    (
        "WRONG_VERSION_NUMBER",
        "does not use TLS, so it is not raftd",
        "check the address, and which program listens there",
    ),
    ("certificate has expired", "has an expired certificate", _CLOCK_HINT),
    ("not yet valid", "has a certificate that is not valid yet", _CLOCK_HINT),
    (
        "CERTIFICATE_VERIFY_FAILED",
        "belongs to another cluster, or the signing key was rotated",
        f"ask an operator to run raftctl cluster update-join-file FILE. For a member, {_STALE_MEMBER_HINT}",
    ),
    ("Hostname Verification", *_WRONG_PEER),
    ("is not in peer certificate", *_WRONG_PEER),  # gRPC 1.76's wording
)
"""Known failures, as (substring of gRPC's error, diagnosis, hint)."""


def diagnose_tls_error(details: str, tls: TlsConfig) -> tuple[str, str] | None:
    """Return a diagnosis and a hint for a TLS failure, or None if the RPC failed for another reason.

    Args:
        details: gRPC's status details.
        tls: the caller's configuration.
    """
    # A server rejects a client certificate by closing the connection after the handshake. If it shuts down during the
    # handshake, the details end with "Handshake read failed (Socket closed)" instead.
    if tls.identity and "failed to connect" in details and details.endswith(": Socket closed"):
        return (
            "rejected this node's certificate (expired, from another cluster, or an old key), or is stopping",
            f"check the clocks and restart this node. If a member missed a key rotation, {_STALE_MEMBER_HINT}",
        )
    return next(((diagnosis, hint) for fragment, diagnosis, hint in _TLS_ERRORS if fragment in details), None)


class TlsConfig:
    """A node's or client's TLS credentials for one cluster.

    Args:
        trusted: the CA certificates, as a PEM bundle.
        identity: this node's private key and certificate, as a PEM bundle; empty for a client.

    Raises:
        ConfigError: ``trusted`` is not a cluster's CA bundle.

    Attributes:
        trusted, identity: the current values; see ``renew``.
        keys: the ``key_id`` of each key in ``trusted``. The first one signs.
    """

    def __init__(self, trusted: bytes, identity: bytes = b"") -> None:
        _configure_grpc()
        self.trusted = trusted
        self.cluster_id = read_cluster_id(trusted)
        self.renew(identity)

    def renew(self, identity: bytes, trusted: bytes = b"") -> None:
        """Replace the identity and, if given, the CA bundle. Established connections are unaffected."""
        trusted = trusted or self.trusted
        self._credentials = grpc.ssl_channel_credentials(trusted, identity or None, identity or None)
        self.trusted = trusted
        self.keys = tuple(map(key_id, pem_blocks(trusted)))
        self.identity = identity

    def check_keys(self, *keys: str) -> None:
        """Raise ``PeerUnreachable`` if a key is no longer trusted. TLS checks this only during the handshake.

        Args:
            keys: the key that authenticated a caller. For an outbound connection, all keys that were trusted when it
                was opened, because gRPC does not reveal which one the server used.
        """
        for key in keys:
            if key not in self.keys:
                raise PeerUnreachable("the connection predates a key rotation")

    def san(self, store_id: int) -> str:
        """Return the SAN to verify. A ``store_id`` of 0 accepts any member."""
        return store_name(store_id) if store_id else cluster_name(self.cluster_id)

    def channel_args(self, address: str, options: Options, store_id: int) -> tuple[str, Any, Options]:
        """Return the arguments for ``secure_channel``; see ``open_channel``."""
        if self.identity:
            address = node_address(address)
        return address, self._credentials, (*options, ("grpc.ssl_target_name_override", self.san(store_id)))

    def server_credentials(self, *, for_nodes: bool) -> grpc.ServerCredentials:
        """Return server credentials that pick up the current certificate for each new connection.

        Args:
            for_nodes: require client certificates. gRPC for Python cannot make them optional.
        """
        current = self.identity, self.trusted

        def configuration() -> Any:
            roots = self.trusted if for_nodes else None
            return grpc.ssl_server_certificate_configuration([(self.identity, self.identity)], roots)

        def reload() -> Any:
            nonlocal current
            if current == (self.identity, self.trusted):
                return None
            current = self.identity, self.trusted
            return configuration()

        return grpc.dynamic_ssl_server_credentials(configuration(), reload, for_nodes)


def node_address(address: str) -> str:
    """Convert a node's client address to its peer address."""
    host, _, port = address.rpartition(":")
    return f"{host}:{node_port(int(port))}"


def open_channel(address: str, options: Options, tls: TlsConfig, store_id: int = 0) -> grpc.aio.Channel:
    """Open a gRPC channel to a node.

    Args:
        address: the node's client address, as ``host:port``. Nodes connect to the next port.
        store_id: the expected store; 0 accepts any member.
    """
    return grpc.aio.secure_channel(*tls.channel_args(address, options, store_id))


_GRPC_DEFAULTS = {
    # gRPC would log each failed handshake to a program's stderr. ``diagnose_tls_error`` reports the cause instead.
    "GRPC_VERBOSITY": "NONE",
    # The default, c-ares, bypasses the system's resolver, and so misses names from mDNS (box.local), NIS and LDAP.
    "GRPC_DNS_RESOLVER": "native",
}


@cache
def _configure_grpc() -> None:
    """Apply the `_GRPC_DEFAULTS` that the user has not set, without passing them on to child processes."""
    defaults = {name: value for name, value in _GRPC_DEFAULTS.items() if name not in os.environ}
    # gRPC reads the variables when the first channel is created; this one never connects. Bypass `os.environ`, which
    # another thread may be copying for a task.
    for name, value in defaults.items():
        os.putenv(name, value)
    try:
        grpc.insecure_channel("localhost:1").close()
    finally:
        for name in defaults:
            os.unsetenv(name)


def read_cluster_id(trusted: bytes) -> int:
    """Extract the cluster id from a CA bundle. Raises ``ConfigError``."""
    # Parse with `ssl`: every raftctl command runs this, and `cryptography` is slow to import.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=trusted.decode("ascii"))
    except (ssl.SSLError, ValueError) as error:
        raise ConfigError(f"the signing certificates are corrupt: {error}") from None
    for certificate in context.get_ca_certs():
        subject: Any = certificate["subject"]  # a sequence of RDNs, each a tuple of (key, value) pairs
        for (_, value), *_ in subject:
            if match := re.fullmatch(_SIGNER_NAME, value):
                return int(match[1], 16)
    raise ConfigError("the signing certificates do not belong to a cluster")
