"""Node credentials: loading the identity and keys, and obtaining and renewing certificates.

Members hold the signing key and issue their own certificate on every start; otherwise a cluster that was down for a
year could never restart. Workers obtain their certificate from a member.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime

from raftd.app.startup_retry import retry_until
from raftd.base.config import NodeConfig
from raftd.base.filesystem import RealFileSystem
from raftd.errors import PeerUnreachable, RaftdError, Unavailable, WrongIdentity
from raftd.rpc.authentication.tokens import InvitationToken
from raftd.scheduler.state.members import Member
from raftd.security.certificates import (
    is_newer,
    is_usable,
    private_key,
    public_key,
    read_subject,
    read_validity,
)
from raftd.security.join_file import JoinFile, read
from raftd.security.tls import CertificateSubject, TlsConfig, key_id
from raftd.services.admin.signing_keys import create_identity
from raftd.slot.system.lease_clock import boottime_ms
from raftd.storage.identity import Identity
from raftd.storage.key_files import (
    TRUSTED_FILE,
    read_certificate,
    read_trusted,
    write_certificate,
    write_trusted,
)
from raftd.transport.channels import LocalNode, RemoteNode, hex_id
from raftd.transport.member_client import WorkerCredentials, join_cluster, renew_certificate
from raftd.transport.peer_client import PeerClient

log = logging.getLogger(__name__)

MAX_SLEEP_S = 30.0
"""The maximum interval between renewal checks, in case the clock jumps or the machine is suspended."""

JOIN_TIMEOUT_MS = 30_000


def load_member(config: NodeConfig, identity: Identity, start_id: int = 0) -> LocalNode:
    """Return a member's network identity, with a freshly issued certificate.

    Args:
        start_id: a random id for this process start, or 0 if peers need not detect restarts.
    """
    cluster_id, store_id = identity.cluster_id, identity.store_id
    join_file = reload_join_file(config, cluster_id)
    keys = join_file.signer
    tls = TlsConfig(keys.certificate, create_identity(config, keys, CertificateSubject(store_id, cluster_id)))
    tokens = {key_id(key.certificate): key.token for key in keys.keys.values()}
    tokens[tls.keys[0]] = join_file.token
    return LocalNode(cluster_id, store_id, identity.name, tls, tokens, config.address, start_id)


def load_worker(config: NodeConfig, identity: Identity, start_id: int) -> LocalNode:
    """Return a worker's network identity, using the credentials stored by ``accept_invitation``."""
    path = str(config.data_dir)
    return LocalNode(
        identity.cluster_id,
        identity.store_id,
        identity.name,
        TlsConfig(read_trusted(path), read_certificate(path)),
        address=config.address,
        start_id=start_id,
    )


def reload_join_file(config: NodeConfig, cluster_id: int) -> JoinFile:
    """Reload a member's join file, which may have been replaced while the member waited for its peers."""
    join_file = read(config.join_file)
    if not join_file.signer.belongs_to(cluster_id):
        raise WrongIdentity(
            f"{config.join_file} does not contain the keys of cluster {hex_id(cluster_id)}",
            hint="start this node with its own join file",
        )
    return join_file


def build_client_env(config: NodeConfig, local: LocalNode) -> dict[str, str]:
    """Return the environment that lets tasks on this node connect to the cluster.

    It holds the node's store id and address, and the path of the trust bundle. The store id allows a task to connect to
    its own node even if that is a worker.
    """
    directory = str(config.data_dir.absolute())
    write_trusted(RealFileSystem(), directory, local.tls.trusted)
    return {"RAFTCTL_OWN_NODE": f"{hex_id(local.store_id)} {local.address} {directory}/{TRUSTED_FILE}"}


async def accept_invitation(data_dir: str, invitation: JoinFile, wait_ms: int = JOIN_TIMEOUT_MS) -> None:
    """Exchange an invitation token for a certificate, unless the worker already has a valid one for this invitation.

    The worker keeps its store. An expired invitation is accepted if the cluster already knows that store.

    Raises:
        Unavailable: no member responded within ``wait_ms``.
        RaftdError: a member rejected the invitation or the store.
    """
    pem, trusted = read_certificate(data_dir), invitation.signing_certificates.encode()
    # Never roll back to the keys in a stale join file: a removed member may still hold them.
    if b"BEGIN CERTIFICATE" in pem and not is_newer(trusted, read_trusted(data_dir)):
        trusted = read_trusted(data_dir)
    token = InvitationToken.parse(invitation.token.encode())
    now = datetime.now(UTC)
    if is_usable(pem, trusted, now) and token and read_subject(pem).invitation == token.invitation:
        write_trusted(RealFileSystem(), data_dir, trusted)
    else:
        await retry_until(
            lambda: _join(data_dir, pem, invitation, TlsConfig(trusted)), boottime_ms() + wait_ms
        )


async def _join(data_dir: str, pem: bytes, invitation: JoinFile, tls: TlsConfig) -> None:
    """Request and store a certificate for the key in ``pem``, authenticating with the invitation token."""
    addresses = [address for _, address in invitation.addresses]
    reason = ""
    for address in addresses:
        try:
            credentials = await join_cluster(address, tls, invitation.token, public_key(pem))
        except Unavailable as error:
            reason = error.message
        else:
            _store_certificate(data_dir, pem, credentials)
            return
    raise Unavailable(
        f"cannot reach any of {', '.join(addresses)}: {reason}",
        hint="check that a member is reachable. If they have moved: raftctl cluster invite NAME --role worker; "
        "on an internal network, add --member-address",
    )


async def renew_cert(data_dir: str, client: PeerClient, members: Sequence[Member], token: str) -> None:
    """Renew a worker's certificate, trying each member in order. ``token`` is the worker's invitation token."""
    tls = client.local.tls
    if len(tls.keys) == 1:
        token = ""  # only required during key rotation
    failure: RaftdError = PeerUnreachable("no member is known")
    for member in members:
        remote = RemoteNode(member.name, member.store_id, member.address)
        try:
            credentials = await renew_certificate(client, remote, public_key(tls.identity), token)
        except RaftdError as error:
            failure = error
        else:
            tls.renew(_store_certificate(data_dir, tls.identity, credentials), credentials.trusted)
            return
    raise failure


def _store_certificate(data_dir: str, pem: bytes, credentials: WorkerCredentials) -> bytes:
    """Store a worker's new certificate, and return it bundled with the private key from ``pem``."""
    key = private_key(pem)
    write_certificate(RealFileSystem(), data_dir, key, credentials.certificate, credentials.trusted)
    return key + credentials.certificate


async def renewal_loop(tls: TlsConfig, renew: Callable[[], Awaitable[None]]) -> None:
    """Call ``renew`` whenever the certificate is due for renewal. Runs until cancelled."""
    last_error = ""
    while True:
        validity = read_validity(tls.identity)
        try:
            if validity.needs_renewal(datetime.now(UTC)):
                await renew()
            last_error = ""
        except RaftdError as error:
            if error.message != last_error:
                log.warning("cannot renew the certificate (expires %s): %s", validity.expires, error.message)
            last_error = error.message
        # Sleep after a success too: if the issuer's clock differs from this one, renewal may already be due again.
        lifetime = validity.expires - validity.issued
        await asyncio.sleep(min(lifetime.total_seconds() / 100, MAX_SLEEP_S))
