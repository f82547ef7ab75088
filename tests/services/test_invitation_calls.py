"""Invitations on a member: their tokens, what these allow, and which workers may join."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest
from cryptography.x509 import load_pem_x509_certificate

from raftd.pb import admin_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.security.certificates import create_key, public_key, store_id_of
from raftd.security.encryption import store_name
from raftd.services.invitation_calls import InvitationCalls
from raftd.services.tokens import InvitationTokens, attempt_key
from tests.certificates import TOKEN, member_node
from tests.services.hosts import CLUSTER, channel_to, make_host, run, serving
from tests.services.members import ServedMember, served_cluster
from tests.services.test_attempt_tokens import refusal

NODE = member_node(CLUSTER, 1, "n1")


async def invite(served: ServedMember, name: str = "anna", role: str = "viewer") -> str:
    request = pb.InviteRequest(name=name, role=role, duration_ms=60_000)
    answer: pb.InviteResponse = await served.admin.Invite(request)
    return answer.token


def test_a_token_is_valid_until_it_is_withdrawn(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 1) as served:
            leader = await served.leader()
            is_invited = InvitationCalls(leader.serving).is_invited
            token = await invite(leader)
            assert await is_invited(token)
            assert not await is_invited(InvitationTokens(NODE).make("viewer", "anna")), (
                "another token of this name"
            )
            assert token.encode() not in repr(leader.member.state.invitations).encode()
            listed = await leader.admin.GetInvitations(pb.GetInvitationsRequest())
            assert [(one.name, one.role) for one in listed.invitations] == [("anna", "viewer")]
            await leader.admin.Uninvite(pb.UninviteRequest(name="anna"))
            assert not await is_invited(token)

    run(scenario())


def test_a_member_with_an_old_log_waits_for_a_new_invitation(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 3) as served:
            leader, follower = await served.leader(), await served.follower()
            served.cluster.wire.isolate(follower.member.store_id)
            token = await invite(leader)
            assert follower.member.state.invitations == ()
            served.cluster.wire.heal()
            assert await InvitationCalls(follower.serving).is_invited(token)

    run(scenario())


def test_wrong_invitations_are_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 1) as served:
            leader = await served.leader()
            with pytest.raises(grpc.aio.AioRpcError, match="'root' is not a role"):
                await invite(leader, role="root")
            with pytest.raises(grpc.aio.AioRpcError, match="is not a valid name"):
                await invite(leader, name="a/b")

    run(scenario())


def test_a_worker_gets_a_certificate_for_the_store_of_its_key_until_that_is_removed(tmp_path: Path) -> None:
    public = public_key(create_key())

    async def scenario() -> None:
        async with served_cluster(tmp_path, 1) as served:
            leader = await served.leader()
            async with channel_to(leader.address, await invite(leader, "w", "worker")) as channel:
                join = AdminStub(channel).Join
                answer = await join(pb.JoinRequest(public_key=public))
                assert store_name(store_id_of(public)) in str(
                    load_pem_x509_certificate(answer.certificate).subject
                )
                assert answer.attempt_key == attempt_key(TOKEN)
                leader.member.state.removed_stores |= {store_id_of(public)}
                for key, reason in (
                    (public, "was removed from the cluster"),
                    (b"x", "this is not a public key"),
                ):
                    with pytest.raises(grpc.aio.AioRpcError, match=reason):
                        await join(pb.JoinRequest(public_key=key))

    run(scenario())


def test_a_worker_may_only_join_and_a_person_may_do_everything_else(tmp_path: Path) -> None:
    tokens = InvitationTokens(NODE)
    person, worker, gone = (
        tokens.make("viewer", "a-b.c"),
        tokens.make("worker", "w"),
        tokens.make("viewer", "ben"),
    )

    async def is_invited(token: str) -> bool:
        return token != gone

    async def scenario() -> None:
        host = make_host(tmp_path, is_invited=is_invited)
        host.node.follow(1, leads=True)
        async with serving(host), channel_to(host.address, token="") as channel:
            for method in ("NodeInfo", "RemoveMember"):
                assert await refusal(channel, "Admin", method, person) == ""
                assert await refusal(channel, "Admin", method, worker) == "refused"
            assert await refusal(channel, "Scheduler", "Attach", worker) == "refused"
            assert await refusal(channel, "Admin", "Join", worker) == ""
            assert await refusal(channel, "Admin", "Join", person) == "refused"
            forged = (person.replace("viewer", "worker"), person.replace("a-b.c", "ben"), person[:-1] + "x")
            for token in (gone, *forged):
                assert await refusal(channel, "Admin", "NodeInfo", token) == "unauthenticated", token

    run(scenario())
