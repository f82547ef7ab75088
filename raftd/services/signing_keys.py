"""Signs certificates on a member, and replaces the key that signs them while the cluster runs.

Each member has the key in its join file. A removed member keeps its file, so it can still sign certificates for itself.
``raftctl cluster renew-key`` creates a new key on the leader. From then on, each member gives it to the others until
all have it. ``raftd.security.certificates.valid_keys`` says which keys are valid at which time.

The log never contains a key. Members send it over connections between members, which are encrypted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta

import msgspec

from raftd.base.config import Config
from raftd.base.filesystem import RealFileSystem
from raftd.errors import ConfigError, RaftdError, WrongIdentity
from raftd.pb import admin_pb2 as pb
from raftd.pb import consensus_pb2
from raftd.security import join_file
from raftd.security.certificates import (
    Signer,
    create_key,
    create_signer,
    issue,
    issue_endless,
    public_key,
    store_id_of,
    valid_keys,
)
from raftd.security.encryption import Encryption, Owner
from raftd.storage.key_files import write_trusted
from raftd.transport.caller import Caller
from raftd.transport.channels import RemoteNode
from raftd.transport.member_calls import share_keys

log = logging.getLogger(__name__)

CHECK_S = 60.0
"""How often a member checks which keys are valid, and whether another member still lacks the new one."""


def sign_own(config: Config, signer: Signer, owner: Owner) -> bytes:
    """Return a new private key for a member, and its certificate, in one PEM text."""
    key = create_key()
    return key + _issue(config, signer, public_key(key), owner)


def _issue(config: Config, signer: Signer, public: bytes, owner: Owner) -> bytes:
    if config.certificate_s:
        return issue(signer, public, owner, datetime.now(UTC), timedelta(seconds=config.certificate_s))
    if config.one_machine:
        return issue_endless(signer, public, owner)
    return issue(signer, public, owner, datetime.now(UTC))


class SigningKeys:
    """The signing keys of this member.

    The keys are in memory, and the join file keeps them for the next start. So the member goes on working if its file
    is deleted, or if another file is copied over it.

    Args:
        joined: the contents of the join file when this member started.
        members: returns all members.
    """

    def __init__(
        self,
        config: Config,
        joined: join_file.JoinFile,
        caller: Caller,
        members: Callable[[], Sequence[RemoteNode]],
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._config = config
        self._path = config.join_file
        self._joined = joined
        self._caller = caller
        self._encryption = caller.local.encryption
        self._owner = Owner(caller.local.store_id, caller.local.cluster_id)
        self._members = members
        self._now = now
        self._used: Signer | None = None
        self._informed: set[int] = set()

    def sign_worker(self, public: bytes) -> bytes:
        """Return a certificate for the worker that has this public key."""
        return _issue(self._config, self.valid(), public, Owner(store_id_of(public)))

    async def renew_own(self) -> None:
        """Give this member a new certificate."""
        self._encryption.renew(sign_own(self._config, self.valid(), self._owner))

    def valid(self, *further: Signer) -> Signer:
        """Return which of the keys of this member, and of these further keys, are valid now."""
        return valid_keys(self._now(), self._used or self._joined.signer, *further)

    async def replace(self) -> pb.RenewKeyResponse:
        """Create a new key, unless one is being introduced already. Give it to all members that lack it.

        Raises:
            ConfigError: see ``update``.
        """
        keys = self.update()
        if not keys.is_being_replaced:
            keys = self.update(create_signer(self._encryption.cluster_id, self._now()))
        missing = await self._share(keys)
        left = keys.replaced_at - self._now()
        return pb.RenewKeyResponse(left_ms=int(left.total_seconds() * 1000), missing=missing)

    def accept(self, request: consensus_pb2.ShareKeysRequest) -> None:
        """Store the keys that another member has sent.

        Raises:
            WrongIdentity: they belong to another cluster.
            ConfigError: see ``update``.
        """
        received = Signer(request.keys, request.certificates)
        if not received.belongs_to(self._encryption.cluster_id):
            raise WrongIdentity(f"{self._joined.name} refuses signing keys of another cluster")
        self.update(received)

    def update(self, *received: Signer) -> Signer:
        """Use the keys that are valid now, and return them.

        Args:
            received: further keys to store in the join file.

        Raises:
            ConfigError: the join file cannot be read or written, or is not that of this member any more.
        """
        # Do this first: if the file cannot be used, the other nodes still accept this one after each step.
        self._use(self.valid(*received))
        own, content = self._joined, join_file.read(self._path)
        if (content.cluster_id, content.role, content.name) != (own.cluster_id, own.role, own.name):
            raise ConfigError(
                f"{self._path} is ignored: it now belongs to {content.role} {content.name} of cluster "
                f"{content.cluster} ({content.cluster_id}), not to {own.name} of {own.cluster} ({own.cluster_id})",
                try_=f"put the right file back, because {own.name} cannot start again without it. If it is lost: "
                f"raftctl node replace {own.name}",
            )
        keys = self.valid(content.signer)
        self._use(keys)
        if keys != content.signer:
            changed = msgspec.structs.replace(
                content, signing_key=keys.key.decode(), signing_certificates=keys.certificate.decode()
            )
            try:
                join_file.write(self._path, changed, replace=True)
            except OSError as error:
                raise ConfigError(
                    f"cannot write the new signing key to {self._path}: {error.strerror}",
                    try_=f"let the user of the node write to the directory {self._path.parent}",
                ) from None
        return keys

    def _use(self, keys: Signer) -> None:
        if keys != self._used:
            # Programs of tasks read in the data directory which keys are valid.
            write_trusted(RealFileSystem(), str(self._config.data_dir), keys.certificate)
            self._encryption.renew(sign_own(self._config, keys, self._owner), keys.certificate)
            self._used = keys
            self._informed.clear()

    async def run(self) -> None:
        """Keep the keys of this member and of the others up to date. Runs until cancelled."""
        reported = ""
        while True:
            try:
                missing = await self._share(self.update())
                problem = "; ".join(
                    f"{name} lacks the new signing key: {why}" for name, why in missing.items()
                )
            except RaftdError as error:
                problem = f"{error.message}; try: {error.try_}" if error.try_ else error.message
            if problem and problem != reported:
                log.warning("%s", problem)
            reported = problem
            await asyncio.sleep(CHECK_S)

    async def _share(self, keys: Signer) -> dict[str, str]:
        """Give the keys to all members that lack them. Return the names of those that still do, and why."""
        waiting = [
            one for one in self._members() if one.store_id not in {self._owner.store_id, *self._informed}
        ]
        if not keys.is_being_replaced or not waiting:
            return {}
        # A member that was down accepts only certificates of the old key, which signed when the new one was created.
        own = sign_own(self._config, valid_keys(keys.created_at, keys), self._owner)
        caller = self._caller.with_encryption(Encryption(keys.certificate, own))
        missing = {}
        for remote in waiting:
            try:
                await share_keys(caller, remote, keys.key, keys.certificate)
                self._informed.add(remote.store_id)
            except RaftdError as error:
                missing[remote.name] = error.message
        return missing
