"""Certificates for nodes and clients that run in the process of a test.

Each key and certificate is made once in a process. A test that calls ``Encryption.renew`` must use ``certified``, which
returns an object that no other test has.
"""

from __future__ import annotations

from datetime import UTC, datetime
from functools import cache

from raftd.certificates import Signer, create_key, create_signer, issue, public_key
from raftd.encryption import Encryption, Owner
from raftd.services.tokens import attempt_key
from raftd.transport.base import LocalNode

TOKEN = "open sesame"
"""The token of each cluster of these tests."""


@cache
def signer_of(cluster_id: int) -> Signer:
    """Return the signing key of a cluster."""
    return create_signer(cluster_id)


def certified(owner: Owner, signer: Signer, now: datetime | None = None) -> Encryption:
    """Return the encryption of a node with a new certificate, which was signed at the time ``now``."""
    key = create_key()
    certificate = issue(signer, public_key(key), owner, now or datetime.now(UTC))
    return Encryption(signer.certificate, key + certificate)


@cache
def client_encryption(cluster_id: int) -> Encryption:
    """Return the encryption of a client, which checks certificates and has none of its own."""
    return Encryption(signer_of(cluster_id).certificate)


@cache
def member_node(cluster_id: int, store_id: int, name: str) -> LocalNode:
    """Return a member with its certificate and ``TOKEN``. ``msgspec.structs.replace`` sets the other fields."""
    encryption = certified(Owner(store_id, cluster_id), signer_of(cluster_id))
    return LocalNode(cluster_id, store_id, name, token=TOKEN, encryption=encryption)


@cache
def worker_node(cluster_id: int, store_id: int, name: str) -> LocalNode:
    """Return a worker with its certificate, and with the key for the tokens of attempts."""
    encryption = certified(Owner(store_id), signer_of(cluster_id))
    return LocalNode(
        cluster_id, store_id, name, token="", encryption=encryption, attempt_key=attempt_key(TOKEN)
    )
