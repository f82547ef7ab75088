"""Replaces the key that signs certificates while the cluster runs.

Each member has the key in its join file. A removed member keeps its file, so it can still sign certificates for itself.
``raftctl cluster renew-key`` creates a new key on the leader. From then on, each member gives it to the others until
all have it. ``raftd.certificates.valid_keys`` says which keys are valid at which time.

The log never contains a key. Members send it over connections between members, which are encrypted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from raftd import join_file
from raftd.certificates import Signer, create_signer, valid_keys
from raftd.encryption import Encryption
from raftd.errors import ConfigError, RaftdError, WrongIdentity
from raftd.filesystem import RealFileSystem
from raftd.pb import admin_pb2 as pb
from raftd.pb import consensus_pb2
from raftd.storage.certificates import write_trusted
from raftd.transport.base import RemoteNode
from raftd.transport.caller import Caller
from raftd.transport.member_calls import share_keys

log = logging.getLogger(__name__)

CHECK_S = 60.0
"""How often a member checks which keys are valid, and whether another member still lacks the new one."""


class SigningKeys:
    """The signing keys of this member.

    The keys are in memory, and the join file keeps them for the next start. So the member goes on working if its file
    is deleted, or if another file is copied over it.

    Args:
        path: the join file.
        joined: its contents when this member started.
        directory: the data directory. Programs of tasks read there which keys are valid.
        encryption: uses the certificate of this node.
        caller: calls other members.
        others: returns the other members.
        sign: returns a new private key for this node and its certificate, which the given key has signed.
        now: returns the time.
    """

    def __init__(
        self,
        path: Path,
        joined: join_file.JoinFile,
        directory: str,
        encryption: Encryption,
        caller: Caller,
        others: Callable[[], Sequence[RemoteNode]],
        sign: Callable[[Signer], bytes],
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._path = path
        self._joined = joined
        self._directory = directory
        self._encryption = encryption
        self._caller = caller
        self._others = others
        self._sign = sign
        self._now = now
        self._used: Signer | None = None
        self._informed: set[int] = set()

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
            write_trusted(RealFileSystem(), self._directory, keys.certificate)
            self._encryption.renew(self._sign(keys), keys.certificate)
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
            except OSError as error:  # there is no room for a temporary file
                problem = str(error)
            if problem and problem != reported:
                log.warning("%s", problem)
            reported = problem
            await asyncio.sleep(CHECK_S)

    async def _share(self, keys: Signer) -> dict[str, str]:
        """Give the keys to all members that lack them. Return the names of those that still do, and why."""
        waiting = [one for one in self._others() if one.store_id not in self._informed]
        if not keys.is_being_replaced or not waiting:
            return {}
        # A member that was down accepts only certificates of the old key, which signed when the new one was created.
        own = self._sign(valid_keys(keys.created_at, keys))
        caller = self._caller.with_encryption(Encryption(keys.certificate, own))
        missing = {}
        for remote in waiting:
            try:
                await share_keys(caller, remote, keys.key, keys.certificate)
                self._informed.add(remote.store_id)
            except RaftdError as error:
                missing[remote.name] = error.message
        return missing
