"""Creating and revoking invitations, and issuing certificates to workers."""

from __future__ import annotations

import hashlib

from raftd.base.config import check_name
from raftd.errors import InvalidRequest, NameTaken, PermissionDenied, StoreRemoved, Unauthenticated
from raftd.pb import admin_pb2 as pb
from raftd.rpc.authentication.tokens import InvitationToken
from raftd.rpc.grpc_status import Context, rpc_handler
from raftd.rpc.principal import Principal, current_principal
from raftd.scheduler.rules.invitations import current_invitations
from raftd.scheduler.state.commands import Invite, RevokeInvitation
from raftd.scheduler.state.replies import InvitationRevoked
from raftd.security.certificates import derive_store_id
from raftd.security.join_file import INVITED_ROLES
from raftd.services.member_service import MemberService, on_leader
from raftd.transport.channels import hex_id


class InvitationMixin(MemberService):
    """The Admin service's invitation RPCs."""

    @rpc_handler
    @on_leader()
    async def Invite(self, request: pb.InviteRequest, context: Context) -> pb.InviteResponse:
        """Create an invitation token for a user or for workers; see admin.proto."""
        if request.role not in INVITED_ROLES:
            raise InvalidRequest(f"unknown role {request.role!r}", hint=f"one of {', '.join(INVITED_ROLES)}")
        secret = InvitationToken.make_secret(request.role, check_name("the name", request.name))
        digest = hashlib.sha256(secret.encode()).digest()
        command = Invite(request.name, request.role, digest, request.duration_ms, by=current_principal().user)
        await self._execute(command, context)
        return pb.InviteResponse(token=f"{secret}@{self._member.state.applied_index}")

    @rpc_handler
    @on_leader()
    async def RevokeInvitation(
        self, request: pb.RevokeInvitationRequest, context: Context
    ) -> pb.RevokeInvitationResponse:
        """Revoke an invitation; see admin.proto."""
        command = RevokeInvitation(request.name, current_principal().user, request.now)
        reply = await self._execute(command, context)
        assert isinstance(reply, InvitationRevoked)
        return pb.RevokeInvitationResponse(workers={worker.name: worker.running for worker in reply.workers})

    @rpc_handler
    async def ListInvitations(
        self, request: pb.ListInvitationsRequest, context: Context
    ) -> pb.ListInvitationsResponse:
        """List the invitations that are valid or still have workers."""
        await self._member.forwarder.read_barrier(context)
        state, now_ms = self._member.state, self._member.cluster_clock.now_ms()
        rows = {
            entry.id: pb.Invitation(
                name=entry.name,
                role=entry.role,
                remaining_ms=max(0, entry.expires_at_ms - now_ms),
                state="valid" if entry.is_valid(now_ms) else "revoked" if entry.revoked else "expired",
            )
            for entry in current_invitations(state, now_ms)
        }
        for node in state.nodes.values():
            if node.invitation and not node.is_locked_out:
                rows[node.invitation].workers.append(node.name)
        return pb.ListInvitationsResponse(invitations=rows.values())

    @rpc_handler
    async def IssueCertificate(
        self, request: pb.IssueCertificateRequest, context: Context
    ) -> pb.IssueCertificateResponse:
        """Issue or renew a worker's certificate.

        This is the only credential that members issue to a worker. It never receives a token or key that would let it
        impersonate others.
        """
        # Defense in depth: a worker cannot choose its store id, which is derived from its key. Still, never certify a
        # member's store, since the worker could then impersonate that member.
        store_id = derive_store_id(request.public_key)
        if member := self._member.members.name_of(store_id):
            raise NameTaken(
                f"store {hex_id(store_id)} belongs to the member {member}", hint="use a new data directory"
            )
        if self._member.members.is_removed(store_id):
            raise StoreRemoved(
                f"store {hex_id(store_id)} was removed from the cluster", hint="use a new data directory"
            )
        principal = current_principal()
        if principal.store_id not in (0, store_id):
            raise PermissionDenied(
                f"{principal.node} can renew only its own certificate",
                hint="start each worker with a join file: raftd run --join-file FILE",
            )
        # A removed member can forge any certificate with the old key, but does not have the invitation token.
        if principal.key and principal.key != self._member.local.tls.keys[0]:
            _check_token(principal, request.token)
        if not self._admits(principal, store_id):
            await self._member.forwarder.read_barrier(context)  # the worker's record may not be applied yet
            if not self._admits(principal, store_id):
                raise Unauthenticated(
                    "the invitation has expired and admits no new workers",
                    hint="ask an operator for a new one: raftctl cluster invite NAME --role worker",
                )
        return pb.IssueCertificateResponse(
            certificate=self._member.signing_keys.sign_worker(request.public_key, principal.invitation),
            trusted=self._member.local.tls.trusted,
        )

    def _admits(self, principal: Principal, store_id: int) -> bool:
        state = self._member.state
        node = state.node_by_store(store_id)
        return state.admits(principal.invitation, node, self._member.cluster_clock.now_ms())


def _check_token(worker: Principal, raw_token: str) -> None:
    """Raise unless ``raw_token`` is the token of the worker's invitation, which need not still be valid."""
    token = InvitationToken.parse(raw_token.encode())
    if token is None or token.invitation != worker.invitation:
        raise Unauthenticated(
            f"{worker.node} requires its invitation token after a key rotation",
            hint=f"restore its join file, or: raftctl node remove {worker.node} --force",
        )
