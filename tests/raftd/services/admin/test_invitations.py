"""Tests for invitations: their tokens, their permissions and worker admission.

A token contains its role, its name, a secret and the log index at which it was created.
"""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest
from cryptography.x509 import load_pem_x509_certificate

from raftd.pb import admin_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.rpc.authentication.tokens import InvitationToken
from raftd.security.certificates import create_key, derive_store_id, public_key
from raftd.security.tls import store_name
from raftd.transport.peer_client import wrap_rpc_error
from tests.raftd.services.admin.invitations import invite
from tests.raftd.services.members import GrpcMember, grpc_cluster
from tests.raftd.services.servers import channel_to


async def token_error(node: GrpcMember, token: str) -> str:
    """Return the error code with which a member rejects a token, or "" if it is accepted."""
    async with channel_to(node.address, token) as channel:
        try:
            await AdminStub(channel).NodeInfo(pb.NodeInfoRequest())
        except grpc.aio.AioRpcError as error:
            return wrap_rpc_error(error).error().code
    return ""


async def test_token_is_valid_until_revoked(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        token = await invite(leader, name="anna", role="viewer")
        assert await token_error(leader, token) == ""

        wrong_secret = InvitationToken.make_secret("viewer", "anna")
        for forged in (wrong_secret, token.replace("viewer", "operator"), token.replace("anna", "ben")):
            assert await token_error(leader, forged) == "unauthenticated"

        response = await leader.admin.ListInvitations(pb.ListInvitationsRequest())
        assert [(invitation.name, invitation.role) for invitation in response.invitations] == [
            ("anna", "viewer")
        ]

        # Reusing the name of a revoked invitation does not make its token valid again.
        await leader.admin.RevokeInvitation(pb.RevokeInvitationRequest(name="anna"))
        await invite(leader, name="anna", role="viewer")
        assert await token_error(leader, token) == "unauthenticated"


async def test_lagging_follower_redirects_token_newer_than_its_log(
    tmp_path: Path,
) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader = await cluster.leader()
        follower = await cluster.follower()
        cluster.network.isolate(follower.member.store_id)
        token = await invite(leader, name="anna", role="viewer")
        assert await token_error(follower, token) == "no_leader"

        old_token = InvitationToken.make_secret("viewer", "x") + "@0"  # claims to be from log index 0
        assert await token_error(follower, old_token) == "unauthenticated"


async def test_invalid_role_or_name_is_rejected(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        with pytest.raises(grpc.aio.AioRpcError, match="unknown role 'root'"):
            await invite(leader, role="root")
        with pytest.raises(grpc.aio.AioRpcError, match="is not a valid name"):
            await invite(leader, name="a/b")


async def test_worker_certificate_is_issued_unless_store_is_removed(
    tmp_path: Path,
) -> None:
    worker_key = public_key(create_key())
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        async with channel_to(leader.address, await invite(leader, "w", "worker")) as channel:
            issue_certificate = AdminStub(channel).IssueCertificate
            response = await issue_certificate(pb.IssueCertificateRequest(public_key=worker_key))
            subject = load_pem_x509_certificate(response.certificate).subject
            assert store_name(derive_store_id(worker_key)) in str(subject)

            leader.member.state.removed_stores |= {derive_store_id(worker_key)}
            for key, reason in (
                (worker_key, "was removed from the cluster"),
                (b"x", "invalid public key"),
            ):
                with pytest.raises(grpc.aio.AioRpcError, match=reason):
                    await issue_certificate(pb.IssueCertificateRequest(public_key=key))
