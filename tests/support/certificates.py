"""Certificates for in-process nodes and clients.

Keys and certificates are cached per process. A test that calls ``TlsConfig.renew`` must use ``issue_tls_config``, which
returns an unshared object.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import cast

from msgspec.structs import replace

from raftd.security.certificates import Signer, create_key, create_signer, issue, public_key
from raftd.security.join_file import MEMBER, JoinFile, write
from raftd.security.tls import CertificateSubject, TlsConfig
from raftd.transport.channels import LocalNode

TOKEN = "open sesame"
"""The token of every test cluster."""


@cache
def get_signer(cluster_id: int) -> Signer:
    """Return the signing key of a cluster."""
    return create_signer(cluster_id)


def issue_tls_config(subject: CertificateSubject, signer: Signer, now: datetime | None = None) -> TlsConfig:
    """Return a node's TLS config with a fresh certificate issued at ``now``."""
    key = create_key()
    certificate = issue(signer, public_key(key), subject, now or datetime.now(UTC))
    return TlsConfig(signer.certificate, key + certificate)


@cache
def client_tls_config(cluster_id: int) -> TlsConfig:
    """Return a client's TLS config, which verifies servers and has no certificate of its own."""
    return TlsConfig(get_signer(cluster_id).certificate)


@cache
def member_node(cluster_id: int, store_id: int, name: str) -> LocalNode:
    """Return a member with its certificate and ``TOKEN``. ``msgspec.structs.replace`` sets the other fields."""
    tls = issue_tls_config(CertificateSubject(store_id, cluster_id), get_signer(cluster_id))
    return LocalNode(cluster_id, store_id, name, tls, {tls.keys[0]: TOKEN})


@cache
def worker_node(cluster_id: int, store_id: int, name: str) -> LocalNode:
    """Return a worker with its certificate."""
    tls = issue_tls_config(CertificateSubject(store_id, invitation="0" * 32), get_signer(cluster_id))
    return LocalNode(cluster_id, store_id, name, tls)


def simulated_node(cluster_id: int, store_id: int, name: str, address: str = "") -> LocalNode:
    """Return a member on a simulated network. It has no certificate, so that gRPC starts no threads."""
    return LocalNode(cluster_id, store_id, name, cast("TlsConfig", None), address=address)


def member_file(cluster_id: int, name: str, members: Sequence[str]) -> JoinFile:
    """Return a bootstrap member's join file, using ``get_signer`` and ``TOKEN``."""
    signer = get_signer(cluster_id)
    return JoinFile(
        role=MEMBER,
        name=name,
        cluster="test",
        cluster_id=f"{cluster_id:016x}",
        members=tuple(members),
        token=TOKEN,
        signing_certificates=signer.certificate.decode(),
        signing_key=signer.key.decode(),
    )


def write_join_file(path: Path, cluster_id: int, name: str, members: Sequence[str], **changes: str) -> Path:
    """Write ``member_file`` with these field overrides and return the path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    write(path, replace(member_file(cluster_id, name, members), **changes), replace=True)
    return path
