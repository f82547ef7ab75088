"""How the connections of a cluster are encrypted, and which node is at the other end.

Each cluster has a signing key, and each node has a certificate (``raftd.security.certificates``). A certificate
contains names instead of addresses, so that a node keeps its certificate if it moves:

- ``<store id>.raftd``: the store that the certificate was issued to. Other nodes check it, because they know whom they
  call.
- ``<cluster id>.cluster.raftd``: only for members. Clients check it, because they know only addresses. So a client
  never sends its token to a worker.
- ``<id>.<index>.invitation.raftd``: only for workers. Members check that this invitation still admits the worker.

A node has two ports: PORT for clients, which have tokens and no certificates, and PORT+1 for other nodes, which must
have a certificate.

``open_channel`` is the only place that decides how to connect with gRPC. No token or key is sent before the other end
has shown its certificate.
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
    """Return the name in the certificate of this store."""
    return f"{store_id:016x}.raftd"


def cluster_name(cluster_id: int) -> str:
    """Return the name that the certificates of all members of this cluster contain."""
    return f"{cluster_id:016x}.cluster.raftd"


def signer_name(cluster_id: int) -> str:
    """Return the name in the certificate of the cluster's signing key."""
    return f"raftd cluster {cluster_id:016x}"


def pem_blocks(text: bytes) -> list[bytes]:
    """Return the keys or certificates in a PEM text."""
    return re.findall(rb"-----BEGIN .*?-----END [^\n]*\n", text, re.DOTALL)


def key_id(certificate: bytes) -> str:
    """Return a short name for the signing key that has this certificate."""
    return hashlib.sha256(certificate).hexdigest()[:16]


class CertificateSubject(Struct, frozen=True):
    """The node that a certificate was issued to.

    Attributes:
        store_id: the store of the node.
        cluster_id: the cluster of which the node is a member; None for a worker.
        invitation: the id of the invitation of a worker.
        invited_index: a node that has applied the log up to this index has seen that invitation.
    """

    store_id: int
    cluster_id: int | None = None
    invitation: str = ""
    invited_index: int = 0

    @property
    def is_member(self) -> bool:
        """Whether the node is a member, and not a worker."""
        return self.cluster_id is not None

    @property
    def names(self) -> tuple[str, ...]:
        """The names in the certificate."""
        cluster = () if self.cluster_id is None else (cluster_name(self.cluster_id),)
        invited = (f"{self.invitation}.{self.invited_index}.invitation.raftd",) if self.invitation else ()
        return (store_name(self.store_id), *cluster, *invited)


def parse_subject(names: Iterable[bytes]) -> CertificateSubject:
    """Return the node that has a certificate with these names. The certificate must have been verified.

    Raises:
        WrongIdentity: these are not the names of a node.
    """
    texts = [name.decode("ascii", "replace") for name in names]
    stores = [int(match[1], 16) for text in texts if (match := re.fullmatch(_STORE_NAME, text))]
    clusters = [int(match[1], 16) for text in texts if (match := re.fullmatch(_CLUSTER_NAME, text))]
    invited = [(match[1], int(match[2])) for text in texts if (match := re.fullmatch(_INVITATION_NAME, text))]
    if len(stores) != 1 or len(texts) > 2 or len(texts) != len(stores) + len(clusters) + len(invited):
        raise WrongIdentity(
            f"the certificate does not belong to a node: its names are {', '.join(texts) or 'missing'}"
        )
    if invited:
        return CertificateSubject(stores[0], None, *invited[0])
    return CertificateSubject(stores[0], clusters[0] if clusters else None)


_CLOCK_HINT = (
    "check the clocks of both machines; if they are right, start the node again: raftd run --join-file FILE"
)
_WRONG_PEER = "is a worker, or another node than expected", "use the address of a member"
_TLS_ERRORS = (
    (
        "WRONG_VERSION_NUMBER",
        "does not encrypt its connections: it is another program",
        "check the address, and which program listens there",
    ),
    ("certificate has expired", "has a certificate that has expired", _CLOCK_HINT),
    ("not yet valid", "has a certificate that is not valid yet", _CLOCK_HINT),
    (
        "CERTIFICATE_VERIFY_FAILED",
        "belongs to another cluster, or the signing key of the cluster was replaced",
        "let an operator run: raftctl cluster update-file FILE. For a member's file, see docs/rules/machines.md",
    ),
    ("Hostname Verification", *_WRONG_PEER),
    ("is not in peer certificate", *_WRONG_PEER),  # the text of gRPC 1.76
)
"""Parts of gRPC's error texts, what they say about the node, and what to do."""


def diagnose_tls_error(details: str, tls: TlsConfig) -> tuple[str, str] | None:
    """Return why the certificates of two machines do not fit together, and what to do about it.

    Args:
        details: gRPC's text about a failed call.
        encryption: that of the caller.

    Returns:
        None if the call has failed for another reason.
    """
    # A node refuses a certificate by closing the connection after the handshake. If a node stops during the handshake,
    # the text ends with "Handshake read failed (Socket closed)".
    if tls.identity and "failed to connect" in details and details.endswith(": Socket closed"):
        return (
            "refuses the certificate of this node: it has expired, belongs to another cluster, or has an old key",
            "check the clocks, and start this node again; after cluster renew-key, see docs/rules/machines.md",
        )
    return next(((diagnosis, hint) for fragment, diagnosis, hint in _TLS_ERRORS if fragment in details), None)


class TlsConfig:
    """What a node or a client needs to connect to the nodes of one cluster.

    Args:
        trusted: the certificates of the signing keys to accept, as a PEM text.
        own: the private key and the certificate of this node, in one PEM text; empty for a client.

    Raises:
        ConfigError: ``trusted`` does not contain the certificates of a cluster.

    Attributes:
        trusted, own: the current values. ``renew`` replaces them.
        keys: the ``key_id`` of each key in ``trusted``. The first one signs.
    """

    def __init__(self, trusted: bytes, identity: bytes = b"") -> None:
        _silence_handshakes()
        self.trusted = trusted
        self.keys = tuple(map(key_id, pem_blocks(trusted)))
        self.identity = b""
        self.cluster_id = _cluster_id(trusted)
        self._credentials = grpc.ssl_channel_credentials(trusted)
        if identity:
            self.renew(identity)

    def renew(self, identity: bytes, trusted: bytes = b"") -> None:
        """Use another certificate for all new connections. Open ones keep the old certificate.

        Args:
            own: as for the class.
            trusted: as for the class; empty to accept the same signing keys as before.
        """
        trusted = trusted or self.trusted
        self._credentials = grpc.ssl_channel_credentials(trusted, identity, identity)
        self.trusted = trusted
        self.keys = tuple(map(key_id, pem_blocks(trusted)))
        self.identity = identity

    def check_keys(self, *keys: str) -> None:
        """Raise ``PeerUnreachable`` unless these keys are still valid. TLS checks them only for a new connection.

        Args:
            keys: the key that has proved a caller. Or, for a connection that this node has opened, all ``keys`` of that
                time, because gRPC does not tell which of them the other end has used.
        """
        for key in keys:
            if key not in self.keys:
                raise PeerUnreachable("the connection is older than the present signing key of the cluster")

    def name(self, store_id: int) -> str:
        """Return the name that the certificate of a node must contain.

        Args:
            store_id: the store of the node; 0 if only its address is known. It must be a member then.
        """
        return store_name(store_id) if store_id else cluster_name(self.cluster_id)

    def channel(self, address: str, options: Options, store_id: int) -> tuple[str, Any, Options]:
        """Return the arguments of ``secure_channel`` for a node; see ``open_channel``."""
        if self.identity:
            address = node_address(address)
        return address, self._credentials, (*options, ("grpc.ssl_target_name_override", self.name(store_id)))

    def server_credentials(self, *, for_nodes: bool) -> grpc.ServerCredentials:
        """Return the credentials of a gRPC port. New connections always get the current certificate.

        Args:
            for_nodes: whether callers must have a certificate. gRPC for Python cannot make it optional.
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
    """Return the address for gRPC calls of other nodes; ``address`` is that for clients."""
    host, _, port = address.rpartition(":")
    return f"{host}:{node_port(int(port))}"


def open_channel(address: str, options: Options, tls: TlsConfig, store_id: int = 0) -> grpc.aio.Channel:
    """Open a gRPC channel to a node.

    Args:
        address: ``host:port`` of the node's port for clients. Nodes call the next port.
        store_id: the store of the node; 0 if only its address is known. It must be a member then.
    """
    return grpc.aio.secure_channel(*tls.channel(address, options, store_id))


@cache
def _silence_handshakes() -> None:
    """Prevent gRPC from printing a line for each failed handshake. ``diagnose_tls_error`` says the same once.

    gRPC would write such lines between the output of a program on stderr, for example when a node stops.
    """
    if "GRPC_VERBOSITY" in os.environ:
        return
    # gRPC reads this variable when the first channel is created; this one never connects. Do not change `os.environ`:
    # another thread may be copying it for a task.
    os.putenv("GRPC_VERBOSITY", "NONE")
    try:
        grpc.insecure_channel("localhost:1").close()
    finally:
        os.unsetenv("GRPC_VERBOSITY")


def _cluster_id(trusted: bytes) -> int:
    """Return the cluster to which the accepted signing certificates belong. Raises ``ConfigError``."""
    # Let `ssl` read them. Each command of raftctl comes here, and `cryptography` is slow to import.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=trusted.decode("ascii"))
    except (ssl.SSLError, ValueError) as error:
        raise ConfigError(f"the signing certificates of the cluster are damaged: {error}") from None
    for certificate in context.get_ca_certs():
        subject: Any = certificate["subject"]  # each part of the name is a tuple of pairs
        for (_, text), *_ in subject:
            if match := re.fullmatch(_SIGNER_NAME, text):
                return int(match[1], 16)
    raise ConfigError("the signing certificates do not belong to a cluster")
