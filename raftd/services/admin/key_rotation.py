"""Replaces the signing key and the cluster's token while the cluster runs (``raftd.scheduler.rules.key_rotation``).

Each call of ``RenewKey`` asks the nodes, and takes at most one step. The log has all that the next call needs, so
another leader or another command can continue at any time.

The leader sends the new key to the addresses of the members. No call returns it: a removed member could make that call.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from raftd.errors import ConfigError, RaftdError, Rejected
from raftd.pb import admin_pb2 as pb
from raftd.rpc.grpc_status import Context, rpc_handler
from raftd.rpc.principal import current_principal
from raftd.scheduler.rules.key_rotation import next_step
from raftd.scheduler.state.commands import ChangeKeys
from raftd.scheduler.state.model import Health, Keys
from raftd.security.certificates import Signer, create_signer
from raftd.services.member_service import MemberService, on_leader
from raftd.transport.channels import RemoteNode

log = logging.getLogger(__name__)

UPDATE_KEYS = "/raftd.v1.Admin/UpdateKeys"
ANSWER_S = 5.0
AT_ONCE = 32
"""How many nodes the leader asks at the same time. A thousand new connections at once would delay its heartbeats."""

_FOR_MEMBER = "start it, or: raftctl node remove {}"
_FOR_WORKER = "stop it, or: raftctl node remove {} --force"


class KeyCalls(MemberService):
    """The calls of the Admin service that replace the signing key."""

    @rpc_handler
    @on_leader(idempotent=True)
    async def RenewKey(self, request: pb.RenewKeyRequest, context: Context) -> pb.RenewKeyResponse:
        """Take the next step if all nodes and the caller have taken the present one; see admin.proto."""
        member, own = self._member, self._member.signing_keys
        await member.forwarder.read_barrier(context)
        own.update()
        keys, missing = member.state.keys, {}
        # An earlier leader may have failed before it gave its new key to this one. That key has signed nothing yet.
        if keys.new not in own.used.keys if keys.new else not request.certificates:
            await self._begin(keys, context)
        elif keys.new:
            missing = await self._missing()
            if not missing and request.certificates.encode() == own.used.certificate:
                await self._step(keys, context)
        if member.state.keys != keys and member.state.keys.new:
            missing = await self._missing()
        return pb.RenewKeyResponse(
            missing=missing, certificates=own.used.certificate.decode(), ended=not member.state.keys.new
        )

    async def _step(self, before: Keys, context: Context) -> None:
        if (after := next_step(before, len(self._member.state.removed_stores))) is None:
            await self._begin(before, context)
        else:
            await self._execute(ChangeKeys(before, after, current_principal().user), context)

    async def _begin(self, before: Keys, context: Context) -> None:
        member, own = self._member, self._member.signing_keys
        new = create_signer(member.local.cluster_id, own.used.certificate)
        old_name, (new_name,) = next(iter(own.used.keys)), new.keys
        after = Keys((old_name, new_name), new_name, len(member.state.removed_stores))
        await self._execute(ChangeKeys(before, after, current_principal().user), context)
        own.update(new)

    async def _missing(self) -> dict[str, str]:
        """Tell the nodes to take the present step. Return the names of those that have not, and why."""
        member, used = self._member, self._member.signing_keys.used
        keys = member.state.keys
        request = pb.UpdateKeysRequest(
            certificates=used.certificate, keys=b"" if keys.trusted[0] == keys.new else used.key
        )
        # Members come first, because a worker gets its certificate from any of them.
        if missing := await self._ask(member.members.remotes(), request, _FOR_MEMBER):
            return missing
        workers = [
            RemoteNode(one.name, one.store_id, one.address)
            for one in member.state.nodes.values()
            if one.health is not Health.LOST
            and not (member.members.name_of(one.store_id) or member.state.is_removed(one))
        ]
        return await self._ask(workers, pb.UpdateKeysRequest(certificates=used.certificate), _FOR_WORKER)

    async def _ask(
        self, nodes: Sequence[RemoteNode], request: pb.UpdateKeysRequest, advice: str
    ) -> dict[str, str]:
        informed, missing = self._member.signing_keys.informed, {}
        waiting = (node for node in nodes if node.store_id not in informed)

        async def ask_some() -> None:
            for node in waiting:
                try:
                    await self._member.peer_client.unary_on_new_connection(
                        node, UPDATE_KEYS, request.SerializeToString(), ANSWER_S
                    )
                    informed.add(node.store_id)
                except RaftdError as error:
                    # An operator must not be told to type what a worker suggests.
                    its_own = error.try_ if self._member.members.name_of(node.store_id) else ""
                    missing[node.name] = f"{error.message} (try: {its_own or advice.format(node.name)})"

        await asyncio.gather(*(ask_some() for _ in range(AT_ONCE)))
        return missing

    @rpc_handler
    async def UpdateKeys(self, request: pb.UpdateKeysRequest, context: Context) -> pb.UpdateKeysResponse:
        """Take the present step, with the new key in the request; see admin.proto."""
        member, own = self._member, self._member.signing_keys
        await member.forwarder.read_barrier(context)
        received = Signer(request.keys, request.certificates if request.keys else b"")
        if not received.keys.keys() <= set(member.state.keys.trusted):
            log.warning("refused a signing key from %s: the log does not name it", current_principal().node)
            raise Rejected(f"{member.local.name} refuses a signing key that the log does not name")
        own.update(received)
        if own.used.certificate != request.certificates:
            raise ConfigError(
                f"{member.local.name} has other signing keys than the leader",
                try_="copy token, signing_certificates and signing_key from the leader's join file, and restart it",
            )
        return pb.UpdateKeysResponse()
