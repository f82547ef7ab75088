"""What this node needs to identify itself to others: its name, its token, and its certificate.

A member has the key that signs certificates, and signs its own at each start. Otherwise a cluster that was off for a
year could never start again. A worker has a certificate that a member has signed.

This module imports ``raftd.certificates`` only when it is needed, because that is slow. Most local clusters do not need
it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from raftd.config import Config
from raftd.encryption import Encryption, Owner
from raftd.errors import NameTaken, PeerUnreachable, RaftdError, WrongIdentity
from raftd.filesystem import RealFileSystem
from raftd.join_file import JoinFile, read, read_token
from raftd.services.certified import required_keys
from raftd.storage.certificates import TRUSTED_FILE, read_own, read_trusted, write_certificate, write_trusted
from raftd.transport.base import LocalNode, RemoteNode, hex_id
from raftd.transport.caller import Caller
from raftd.transport.member_calls import renew_certificate

if TYPE_CHECKING:
    from raftd.certificates import Signer
    from raftd.services.signing_keys import SigningKeys

log = logging.getLogger(__name__)

LONGEST_PAUSE_S = 3600.0
"""How often to check at least whether the certificate needs a renewal: clocks can be set, and machines can sleep."""


def local_node(config: Config, cluster_id: int, store_id: int, name: str, start: int = 0) -> LocalNode:
    """Return this node as it presents itself to others.

    Args:
        config: the settings of the node.
        start: a random number for this start of the process; 0 if others need not notice a restart.

    Raises:
        ConfigError: the token, the join file or the certificate cannot be read.
        WrongIdentity: the join file belongs to another cluster.
    """
    token = read_token(config.token_file)
    if config.join_file is None:
        return LocalNode(cluster_id, store_id, name, token, config.address, start)
    if config.role == "worker":
        directory = str(config.data_dir)
        encryption = Encryption(read_trusted(directory), read_own(directory))
        return LocalNode(cluster_id, store_id, name, "", config.address, start, encryption, token)
    from raftd.certificates import valid_keys

    keys = valid_keys(datetime.now(UTC), _read_join_file(config.join_file, cluster_id).signer)
    encryption = Encryption(keys.certificate, Issuer(config).sign_own(Owner(store_id, cluster_id), keys))
    return LocalNode(cluster_id, store_id, name, token, config.address, start, encryption)


def _read_join_file(path: Path, cluster_id: int) -> JoinFile:
    """Read the join file of a member. It may have been replaced while the member has waited for the others."""
    content = read(path)
    if not content.signer.belongs_to(cluster_id):
        raise WrongIdentity(
            f"{path} does not contain the keys of cluster {hex_id(cluster_id)}",
            try_="start this node with its own join file",
        )
    return content


def client_variables(config: Config, local: LocalNode) -> dict[str, str]:
    """Return the environment variable with which tasks on this node connect to an encrypted cluster.

    It contains the store id and the address of this node, and the path of the accepted signing certificates. With the
    store id, a task can also call its own node if that is a worker.
    """
    if local.encryption is None:
        return {}
    directory = str(config.data_dir.absolute())
    write_trusted(RealFileSystem(), directory, local.encryption.trusted)
    return {"RAFTCTL_OWN_NODE": f"{hex_id(local.store_id)} {local.address} {directory}/{TRUSTED_FILE}"}


class Issuer:
    """Signs certificates on a member.

    Args:
        config: the settings of the member.
    """

    def __init__(self, config: Config) -> None:
        self._config = config

    def _issue(self, public: bytes, owner: Owner, signer: Signer) -> bytes:
        from raftd.certificates import issue, issue_endless

        length_s = self._config.certificate_s
        if self._config.one_machine and not length_s:
            return issue_endless(signer, public, owner)
        lifetime = timedelta(seconds=length_s) if length_s else None
        return issue(signer, public, owner, datetime.now(UTC), lifetime)

    def sign_own(self, owner: Owner, signer: Signer) -> bytes:
        """Return a new private key and its certificate, in one PEM text.

        Args:
            owner: this node.
            signer: the signing key.
        """
        from raftd.certificates import create_key, public_key

        key = create_key()
        return key + self._issue(public_key(key), owner, signer)

    def sign_worker(self, keys: SigningKeys | None, public: bytes, store_id: int) -> bytes:
        """Return a certificate for a worker.

        Raises:
            NameTaken: the store id belongs to another key.
            InvalidRequest: this is not a public key that nodes use.
        """
        from raftd.certificates import store_id_of

        if store_id != store_id_of(public):
            raise NameTaken(
                f"store {hex_id(store_id)} belongs to another key",
                try_="start the worker with a new data directory, and without --store-id",
            )
        return self._issue(public, Owner(store_id), required_keys(keys).valid())


class Renewal:
    """Renews the certificate of a node while it runs.

    Args:
        encryption: uses the certificate.
        renew: gives ``encryption`` a new certificate.
    """

    def __init__(self, encryption: Encryption, renew: Callable[[], Awaitable[None]]) -> None:
        self._encryption = encryption
        self._renew = renew

    async def run(self) -> None:
        """Renew the certificate whenever a twelfth of its time has passed. Runs until cancelled."""
        from raftd.certificates import validity_of

        failure = ""
        while True:
            validity = validity_of(self._encryption.own)
            lifetime, now = validity.ends - validity.issued, datetime.now(UTC)
            if not validity.needs_renewal(now):
                due = validity.issued + lifetime / 12 - now
                await asyncio.sleep(min(due.total_seconds(), LONGEST_PAUSE_S))
                continue
            try:
                await self._renew()
                failure = ""
            except (RaftdError, OSError) as error:  # OSError: there is no room for a temporary file
                reason = error.message if isinstance(error, RaftdError) else str(error)
                if reason != failure:
                    log.warning("cannot renew the certificate, which ends at %s: %s", validity.ends, reason)
                failure = reason
                await asyncio.sleep(min(lifetime.total_seconds() / 100, LONGEST_PAUSE_S))


def member_renewal(config: Config, local: LocalNode, keys: SigningKeys | None) -> Renewal | None:
    """Return what renews the certificate of a member; None if the cluster is not encrypted."""
    encryption = local.encryption
    if encryption is None or keys is None:
        return None

    async def renew() -> None:
        encryption.renew(Issuer(config).sign_own(Owner(local.store_id, local.cluster_id), keys.valid()))

    return Renewal(encryption, renew)


def signing_keys(
    config: Config, caller: Caller, members: Callable[[], Sequence[RemoteNode]]
) -> SigningKeys | None:
    """Return what replaces the signing key on a member; None if the cluster is not encrypted.

    Args:
        members: returns all members.
    """
    local = caller.local
    if local.encryption is None or config.join_file is None:
        return None
    from raftd.services.signing_keys import SigningKeys

    owner = Owner(local.store_id, local.cluster_id)
    return SigningKeys(
        config.join_file,
        _read_join_file(config.join_file, local.cluster_id),
        str(config.data_dir),
        local.encryption,
        caller,
        lambda: [one for one in members() if one.store_id != local.store_id],
        lambda signer: Issuer(config).sign_own(owner, signer),
    )


def worker_renewal(
    config: Config, caller: Caller, members: Callable[[], Sequence[RemoteNode]]
) -> Renewal | None:
    """Return what renews the certificate of a worker; None if the cluster is not encrypted.

    Args:
        members: returns the members to ask.
    """
    encryption = caller.local.encryption
    if encryption is None:
        return None

    async def renew() -> None:
        from raftd.certificates import private_key, public_key

        key = private_key(encryption.own)
        failure: RaftdError = PeerUnreachable("no member is known")
        for remote in members():
            try:
                granted = await renew_certificate(caller, remote, public_key(key))
            except RaftdError as error:
                failure = error
            else:
                directory = str(config.data_dir)
                write_certificate(RealFileSystem(), directory, key, granted.certificate, granted.trusted)
                encryption.renew(key + granted.certificate, granted.trusted)
                return
        raise failure

    return Renewal(encryption, renew)
