"""Invitations on a member: make and withdraw them, and let new workers join."""

from __future__ import annotations

import hashlib

from raftd.base.config import check_name
from raftd.errors import InvalidRequest, NameTaken, StoreRemoved, Unauthenticated
from raftd.pb import admin_pb2 as pb
from raftd.scheduler.commands import Invite, Uninvite
from raftd.scheduler.invitations import current_invitations
from raftd.security.certificates import store_id_of
from raftd.security.join_file import INVITED_ROLES, WORKER
from raftd.services.grpc_status import Context, served
from raftd.services.proved_caller import ProvedCaller, proved_caller
from raftd.services.serving_member import MemberService, on_leader
from raftd.services.tokens import InvitationToken
from raftd.transport.channels import hex_id


class InvitationCalls(MemberService):
    """The calls of the Admin service that concern invitations."""

    @served
    @on_leader()
    async def Invite(self, request: pb.InviteRequest, context: Context) -> pb.InviteResponse:
        """Make a token for a person or for workers; see admin.proto."""
        if request.role not in INVITED_ROLES:
            raise InvalidRequest(f"{request.role!r} is not a role", try_=f"one of {', '.join(INVITED_ROLES)}")
        secret = InvitationToken.make_secret(request.role, check_name("the name", request.name))
        digest = hashlib.sha256(secret.encode()).digest()
        command = Invite(request.name, request.role, digest, request.duration_ms, by=proved_caller().user)
        await self._execute(command, context)
        return pb.InviteResponse(token=f"{secret}@{self._member.state.applied_index}")

    @served
    @on_leader()
    async def Uninvite(self, request: pb.UninviteRequest, context: Context) -> pb.UninviteResponse:
        """Withdraw such a token; see admin.proto."""
        await self._execute(Uninvite(request.name, by=proved_caller().user), context)
        return pb.UninviteResponse()

    @served
    async def GetInvitations(
        self, request: pb.GetInvitationsRequest, context: Context
    ) -> pb.GetInvitationsResponse:
        """Return the invitations that have not ended."""
        await self._member.forwarder.until_current(context)
        now_ms = self._member.cluster_clock.now_ms()
        return pb.GetInvitationsResponse(
            invitations=[
                pb.Invitation(name=one.name, role=one.role, left_ms=one.ends_ms and one.ends_ms - now_ms)
                for one in current_invitations(self._member.state, now_ms)
            ]
        )

    @served
    async def Join(self, request: pb.JoinRequest, context: Context) -> pb.JoinResponse:
        """Return what a new worker needs for its calls to other nodes. Only here does it get any credentials.

        It gets only a certificate, and no token or key with which it could make the calls of others.
        """
        # The store id depends on the key, so a worker cannot choose it. Still never sign for the store of a member: the
        # worker could then answer in its place.
        store_id = store_id_of(request.public_key)
        if member := self._member.members.name_of(store_id):
            raise NameTaken(
                f"store {hex_id(store_id)} belongs to the member {member}", try_="use a new data directory"
            )
        if self._member.members.is_removed(store_id):
            raise StoreRemoved(
                f"store {hex_id(store_id)} was removed from the cluster", try_="use a new data directory"
            )
        caller = proved_caller()
        # A removed member can make any certificate with the old key. It does not have the token of the invitation.
        if caller.key and caller.key != self._member.local.encryption.keys[0]:
            self._check_token(caller, request.token)
        return pb.JoinResponse(
            certificate=self._member.signing_keys.sign_worker(request.public_key),
            trusted=self._member.local.encryption.trusted,
        )

    def _check_token(self, worker: ProvedCaller, text: str) -> None:
        """Refuse a worker unless this is the token of an invitation for workers, which may have ended."""
        token = InvitationToken.read(text.encode())
        digests = (one.token_digest for one in self._member.state.invitations if one.role == WORKER)
        if token is None or token.digest not in digests:
            raise Unauthenticated(
                f"{worker.node} needs the token of its invitation to get a certificate of the new signing key",
                try_=f"give it its join file again, or: raftctl node remove {worker.node} --force",
            )
