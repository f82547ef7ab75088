"""Online rotation of the signing key and the cluster token (``raftd.scheduler.rules.key_rotation``).

Each ``RotateKey`` RPC updates the nodes and advances the rotation by at most one step. All progress is in the log, so a
new leader or a later command can resume at any point.

The leader pushes the new key to the members' addresses. No RPC returns the key, because a removed member could call it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from raftd.errors import ConfigError, RaftdError, Rejected
from raftd.pb import admin_pb2 as pb
from raftd.rpc.grpc_status import Context, rpc_handler
from raftd.rpc.principal import current_principal
from raftd.scheduler.rules.key_rotation import next_phase
from raftd.scheduler.state.commands import ChangeKeys
from raftd.scheduler.state.model import Health, Keys
from raftd.security.certificates import Signer, create_signer
from raftd.services.member_service import MemberService, on_leader
from raftd.transport.channels import RemoteNode

log = logging.getLogger(__name__)

UPDATE_KEYS = "/raftd.v2.Admin/UpdateKeys"
UPDATE_TIMEOUT_S = 5.0
MAX_CONCURRENT_UPDATES = 32
"""Limits the fan-out. Opening a thousand connections concurrently would delay the leader's heartbeats."""

_MEMBER_HINT = "check its machine and network, or: raftctl node remove {}"
_WORKER_HINT = "stop it, or: raftctl node remove {} --force"


class KeyRotationMixin(MemberService):
    """The Admin service's key rotation RPCs."""

    @rpc_handler
    @on_leader(idempotent=True)
    async def RotateKey(self, request: pb.RotateKeyRequest, context: Context) -> pb.RotateKeyResponse:
        """Advance the rotation if all nodes and the caller have completed the current step; see admin.proto."""
        member, keyring = self._member, self._member.signing_keys
        await member.forwarder.read_barrier(context)
        keyring.update()
        keys, errors = member.state.keys, {}
        # Start over if a previous leader failed before sending its new key here. That key has signed nothing yet.
        if keys.new not in keyring.active.keys if keys.new else not request.certificates:
            await self._start_rotation(keys, context)
        elif keys.new:
            errors = await self._distribute()
            if not errors and request.certificates.encode() == keyring.active.certificate:
                await self._advance(keys, context)
        if member.state.keys != keys and member.state.keys.new:
            errors = await self._distribute()
        return pb.RotateKeyResponse(
            missing=errors,
            certificates=keyring.active.certificate.decode(),
            finished=not member.state.keys.new,
        )

    async def _advance(self, old_keys: Keys, context: Context) -> None:
        if (new_keys := next_phase(old_keys, len(self._member.state.removed_stores))) is None:
            await self._start_rotation(old_keys, context)
        else:
            await self._execute(ChangeKeys(old_keys, new_keys, current_principal().user), context)

    async def _start_rotation(self, old_keys: Keys, context: Context) -> None:
        member, keyring = self._member, self._member.signing_keys
        signer = create_signer(member.local.cluster_id, keyring.active.certificate)
        old_id, (new_id,) = next(iter(keyring.active.keys)), signer.keys
        new_keys = Keys((old_id, new_id), new_id, len(member.state.removed_stores))
        await self._execute(ChangeKeys(old_keys, new_keys, current_principal().user), context)
        keyring.update(signer)

    async def _distribute(self) -> dict[str, str]:
        """Push the current step to all nodes. Return the failure reasons by node name."""
        member, active = self._member, self._member.signing_keys.active
        keys = member.state.keys
        request = pb.UpdateKeysRequest(
            certificates=active.certificate, keys=b"" if keys.trusted[0] == keys.new else active.key
        )
        # Update the members first, because a worker may renew its certificate with any of them.
        if errors := await self._push(member.members.remotes(), request, _MEMBER_HINT):
            return errors
        workers = [
            RemoteNode(node.name, node.store_id, node.address)
            for node in member.state.nodes.values()
            if node.health is not Health.LOST
            and not (member.members.name_of(node.store_id) or member.state.is_removed(node))
        ]
        return await self._push(workers, pb.UpdateKeysRequest(certificates=active.certificate), _WORKER_HINT)

    async def _push(
        self, nodes: Sequence[RemoteNode], request: pb.UpdateKeysRequest, default_hint: str
    ) -> dict[str, str]:
        acked, errors = self._member.signing_keys.acked, {}
        pending = (node for node in nodes if node.store_id not in acked)

        async def push_pending() -> None:
            for node in pending:
                try:
                    await self._member.peer_client.unary_on_new_connection(
                        node, UPDATE_KEYS, request.SerializeToString(), UPDATE_TIMEOUT_S
                    )
                    acked.add(node.store_id)
                except RaftdError as error:
                    # Workers are untrusted: never relay their hints as commands for an operator to run.
                    hint = error.hint if self._member.members.name_of(node.store_id) else ""
                    errors[node.name] = f"{error.message} (try: {hint or default_hint.format(node.name)})"

        await asyncio.gather(*(push_pending() for _ in range(MAX_CONCURRENT_UPDATES)))
        return errors

    @rpc_handler
    async def UpdateKeys(self, request: pb.UpdateKeysRequest, context: Context) -> pb.UpdateKeysResponse:
        """Apply the current rotation step, using the new key in the request; see admin.proto."""
        member, keyring = self._member, self._member.signing_keys
        await member.forwarder.read_barrier(context)
        received = Signer(request.keys, request.certificates if request.keys else b"")
        if not received.keys.keys() <= set(member.state.keys.trusted):
            log.warning("rejected a signing key from %s: unknown fingerprint", current_principal().node)
            raise Rejected(f"{member.local.name} rejected a signing key that is not in the log")
        keyring.update(received)
        if keyring.active.certificate != request.certificates:
            raise ConfigError(
                f"the signing keys of {member.local.name} differ from the leader's",
                hint="copy token, signing_certificates and signing_key from the leader's join file, and restart it",
            )
        return pb.UpdateKeysResponse()
