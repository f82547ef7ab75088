"""Invitations on a member: make and withdraw them, check their tokens, and let new workers join."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import TypeAlias

from raftd.config import check_name
from raftd.config import hex_id as parse_hex_id
from raftd.errors import InvalidRequest, NameTaken, StoreRemoved
from raftd.join_file import INVITED_ROLES
from raftd.node.clock import ClusterClock
from raftd.pb import admin_pb2 as pb
from raftd.scheduler.commands import Invite, Uninvite
from raftd.scheduler.invitations import current_invitations
from raftd.scheduler.state import State
from raftd.services.admin import Consensus, execute
from raftd.services.forwarding import Forwarder
from raftd.services.status import Context, own_call
from raftd.services.tokens import InvitationTokens, attempt_key
from raftd.transport.admission import Stores
from raftd.transport.base import LocalNode, hex_id

Issue: TypeAlias = Callable[[bytes, int], bytes]
"""Returns a certificate for a worker's public key and store id.

Raises ``NameTaken`` if the id belongs to another key.
"""


class Invitations:
    """The invitations of the cluster, as a member knows them.

    Args:
        local: this node, which has the cluster's token.
        node: proposes the commands, and confirms reads.
        state: returns the applied state.
        cluster_clock: the cluster's time.
        stores: the stores of members, and removed ones.
        forwarder: knows the leader.
        issue: signs the certificates of workers; None if the cluster is not encrypted.
    """

    def __init__(
        self,
        local: LocalNode,
        node: Consensus,
        state: Callable[[], State],
        cluster_clock: ClusterClock,
        stores: Stores,
        forwarder: Forwarder,
        issue: Issue | None = None,
    ) -> None:
        self._local = local
        self._node = node
        self._state = state
        self._cluster_clock = cluster_clock
        self._stores = stores
        self._forwarder = forwarder
        self._issue = issue
        self._tokens = InvitationTokens(local)

    async def invite(self, request: pb.InviteRequest, timeout: float) -> pb.InviteResponse:
        """Make an invitation, and return its token. Runs on the leader."""
        if request.role not in INVITED_ROLES:
            raise InvalidRequest(f"{request.role!r} is not a role", try_=f"one of {', '.join(INVITED_ROLES)}")
        if not self._local.token:
            raise InvalidRequest(
                "this cluster has no token, so it accepts every call", try_="raftd run --token-file"
            )
        token = self._tokens.make(request.role, check_name("the name", request.name))
        await execute(
            self._node, Invite(request.name, request.role, _digest(token), request.duration_ms), timeout
        )
        return pb.InviteResponse(token=token)

    async def uninvite(self, request: pb.UninviteRequest, timeout: float) -> pb.UninviteResponse:
        """Withdraw an invitation. Runs on the leader."""
        await execute(self._node, Uninvite(request.name), timeout)
        return pb.UninviteResponse()

    async def all(self, context: Context) -> pb.GetInvitationsResponse:
        """Return the invitations that have not ended."""

        def read() -> pb.GetInvitationsResponse:
            now_ms = self._cluster_clock.now_ms()
            return pb.GetInvitationsResponse(
                invitations=[
                    pb.Invitation(name=one.name, role=one.role, left_ms=one.ends_ms and one.ends_ms - now_ms)
                    for one in current_invitations(self._state(), now_ms)
                ]
            )

        return await self._forwarder.read_here(
            context, lambda timeout_s: self._node.read(read, timeout=timeout_s)
        )

    def join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        """Return what a new worker needs for its calls to other nodes. Only here does it get any credentials.

        The worker has chosen its store id. It must not be that of a member: the worker could vote in its place.

        If the cluster is encrypted, the worker gets a certificate, and the key for the tokens of attempts instead of
        the cluster's token. So it cannot make the calls of an operator.

        Raises:
            NameTaken: the store id belongs to a member, or to another key.
            StoreRemoved: the store was removed from the cluster.
        """
        store_id = parse_hex_id("store id", request.store_id)
        if member := self._stores.name_of(store_id):
            raise NameTaken(
                f"store {hex_id(store_id)} belongs to the member {member}", try_="choose another store id"
            )
        if self._stores.is_removed(store_id):
            raise StoreRemoved(
                f"store {hex_id(store_id)} was removed from the cluster", try_="use a new data directory"
            )
        encryption = self._local.encryption
        if encryption is None or self._issue is None:
            return pb.JoinResponse(token=self._local.token)
        return pb.JoinResponse(
            token=attempt_key(self._local.token),
            certificate=self._issue(request.public_key, store_id),
            trusted=encryption.trusted,
        )

    async def is_valid(self, token: str) -> bool:
        """Return whether the token of an invitation is valid; see ``raftd.services.auth.InvitationCheck``."""
        digest = _digest(token)

        def is_known() -> bool:
            current = current_invitations(self._state(), self._cluster_clock.now_ms())
            return any(one.token_digest == digest for one in current)

        if is_known():
            return True
        # This node may not have applied the invitation yet. Wait until its state is up to date. Strangers cannot cause
        # this, because only nodes can make such a token.
        return await self._forwarder.read_here(
            own_call(), lambda timeout_s: self._node.read(is_known, timeout=timeout_s)
        )


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()
