"""Tests for invitations: their tokens, their permissions and worker admission."""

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
from tests.raftd.services.members import ServedMember, served_cluster
from tests.raftd.services.servers import channel_to


async def token_error(served: ServedMember, token: str) -> str:
    """Return the error code with which a member rejects a token, or "" if it is accepted."""
    async with channel_to(served.address, token) as channel:
        try:
            await AdminStub(channel).NodeInfo(pb.NodeInfoRequest())
        except grpc.aio.AioRpcError as error:
            return wrap_rpc_error(error).error().code
    return ""


async def test_a_token_is_valid_until_it_is_withdrawn(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader = await served.leader()
        token = await invite(leader)
        assert await token_error(leader, token) == ""
        another = InvitationToken.make_secret("viewer", "anna")
        for forged in (another, token.replace("viewer", "operator"), token.replace("anna", "ben")):
            assert await token_error(leader, forged) == "unauthenticated"
        listed = await leader.admin.ListInvitations(pb.ListInvitationsRequest())
        assert [(one.name, one.role) for one in listed.invitations] == [("anna", "viewer")]
        await leader.admin.RevokeInvitation(pb.RevokeInvitationRequest(name="anna"))
        await invite(leader)
        assert await token_error(leader, token) == "unauthenticated", "a new invitation has the same name"


async def test_a_member_with_an_old_log_sends_a_new_token_to_the_leader_without_waiting(
    tmp_path: Path,
) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader, follower = await served.leader(), await served.follower()
        served.cluster.wire.isolate(follower.member.store_id)
        token = await invite(leader)
        assert await token_error(follower, token) == "no_leader"
        assert (
            await token_error(follower, f"{InvitationToken.make_secret('viewer', 'x')}@0")
            == "unauthenticated"
        )


async def test_wrong_invitations_are_refused(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader = await served.leader()
        with pytest.raises(grpc.aio.AioRpcError, match="unknown role 'root'"):
            await invite(leader, role="root")
        with pytest.raises(grpc.aio.AioRpcError, match="is not a valid name"):
            await invite(leader, name="a/b")


async def test_a_worker_gets_a_certificate_for_the_store_of_its_key_until_that_is_removed(
    tmp_path: Path,
) -> None:
    public = public_key(create_key())
    async with served_cluster(tmp_path, 1) as served:
        leader = await served.leader()
        async with channel_to(leader.address, await invite(leader, "w", "worker")) as channel:
            join = AdminStub(channel).IssueCertificate
            answer = await join(pb.IssueCertificateRequest(public_key=public))
            assert store_name(derive_store_id(public)) in str(
                load_pem_x509_certificate(answer.certificate).subject
            )
            leader.member.state.removed_stores |= {derive_store_id(public)}
            for key, reason in (
                (public, "was removed from the cluster"),
                (b"x", "invalid public key"),
            ):
                with pytest.raises(grpc.aio.AioRpcError, match=reason):
                    await join(pb.IssueCertificateRequest(public_key=key))
