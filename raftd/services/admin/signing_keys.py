"""A member's keyring: it issues certificates and follows the key rotations in the log.

Every member's join file contains the signing key, and a removed member keeps its file; ``key_rotation`` replaces the
key. The log holds only fingerprints, never keys, and a member accepts only keys that match them.
"""

from __future__ import annotations

import logging
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from raftd.base.config import NodeConfig
from raftd.base.filesystem import RealFileSystem
from raftd.errors import ConfigError, RaftdError
from raftd.node.member_context import MemberContext
from raftd.scheduler.state.model import Keys
from raftd.security import join_file
from raftd.security.certificates import (
    Signer,
    create_key,
    derive_store_id,
    issue,
    issue_non_expiring,
    public_key,
    select_keys,
)
from raftd.security.tls import CertificateSubject, key_id, pem_blocks
from raftd.storage.key_files import write_trusted

log = logging.getLogger(__name__)


def create_identity(config: NodeConfig, signer: Signer, subject: CertificateSubject) -> bytes:
    """Generate a member's private key and certificate, as one PEM bundle."""
    key = create_key()
    return key + _issue(config, signer, public_key(key), subject)


def _issue(config: NodeConfig, signer: Signer, public_pem: bytes, subject: CertificateSubject) -> bytes:
    if config.certificate_ttl:
        return issue(
            signer, public_pem, subject, datetime.now(UTC), timedelta(milliseconds=config.certificate_ttl)
        )
    if config.single_host:
        return issue_non_expiring(signer, public_pem, subject)
    return issue(signer, public_pem, subject, datetime.now(UTC))


class SigningKeys:
    """This member's signing keys.

    The keys are held in memory and persisted to the join file for the next start. A running member is therefore
    unaffected if the file is deleted or overwritten.

    Args:
        join_info: the join file's contents at startup.

    Attributes:
        active: the keys in use.
        acked: the stores known to use the same keys. A node never reverts to an earlier rotation step.
    """

    def __init__(self, member: MemberContext, join_info: join_file.JoinFile) -> None:
        self._member = member
        self._join_info = join_info
        self._subject = CertificateSubject(member.local.store_id, member.local.cluster_id)
        self._applied = Keys()
        self.active, self.acked = join_info.signer, {member.local.store_id}
        member.applier.on_effects(self._on_applied)
        member.applier.on_restored(self._on_applied)

    def sign_worker(self, public_pem: bytes, invitation: str) -> bytes:
        """Issue a worker certificate for a public key and an invitation id."""
        store_id = derive_store_id(public_pem)
        subject = CertificateSubject(store_id, None, invitation, self._member.state.applied_index)
        return _issue(self._member.config, self.active, public_pem, subject)

    async def renew_identity(self) -> None:
        """Renew this member's certificate."""
        self._member.local.tls.renew(create_identity(self._member.config, self.active, self._subject))

    def _on_applied(self, *_: object) -> None:
        if self._applied is not self._member.state.keys:
            self._applied = self._member.state.keys
            try:
                self.update()
            except RaftdError as error:
                log.warning("%s; try: %s", error.message, error.hint)

    def update(self, *received: Signer) -> None:
        """Switch to the keys that the log specifies, if they are available locally or in ``received``.

        Raises:
            ConfigError: the join file is unreadable or unwritable, or no longer belongs to this member.
            StorageFailed: the data directory is unwritable.
        """
        config, local = self._member.config, self._member.local
        keys = select_keys(self._member.state.keys.trusted, self.active, *received)
        if len(keys.keys) == 1 and tuple(keys.keys) == self._member.state.keys.trusted:
            # An operator may have copied the new key into the join file without updating the token.
            local.tokens[key_id(keys.certificate)] = keys.token
        if keys == self.active:
            return
        # Persist first: a restart must not undo a step that this member has acknowledged.
        self._persist(keys)
        write_trusted(RealFileSystem(), str(config.data_dir), keys.certificate)  # read by task processes
        local.tls.renew(create_identity(config, keys, self._subject), keys.certificate)
        for key in keys.keys.values():
            local.tokens.setdefault(key_id(key.certificate), key.token)
        self.active, self.acked = keys, {local.store_id}

    def _persist(self, keys: Signer) -> None:
        loaded, path = self._join_info, self._member.config.join_file
        content = join_file.read(path)
        if (content.cluster_id, content.role, content.name) != (loaded.cluster_id, loaded.role, loaded.name):
            raise ConfigError(
                f"cannot write the new signing key to {path}: it now belongs to {content.role} {content.name} of "
                f"cluster {content.cluster} ({content.cluster_id}), not to {loaded.name} of {loaded.cluster_id}",
                hint=f"restore the original file or, if it is lost: raftctl node replace {loaded.name}",
            )
        # Write the new token only once the new key signs; by then, all members accept it.
        token = self._member.local.tokens.get(key_id(pem_blocks(keys.certificate)[0]), keys.token)
        certificates = keys.certificate.decode()
        updated = replace(
            content, token=token, signing_key=keys.key.decode(), signing_certificates=certificates
        )
        try:
            join_file.write(path, updated, replace=True)
        except OSError as error:
            raise ConfigError(
                f"cannot write the new signing key to {path}: {error.strerror}",
                hint=f"make {path.parent} writable for the node's user",
            ) from None
