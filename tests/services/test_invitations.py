"""Invitations on a member: their tokens, what these allow, and which workers may join."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from raftd.pb import admin_pb2 as pb
from raftd.services.invitations import InvitationCalls
from raftd.services.tokens import InvitationTokens
from tests.certificates import TOKEN, member_node
from tests.services.hosts import CLUSTER, channel_to, make_host, run, serving
from tests.services.members import ServedMember, served_cluster
from tests.services.test_attempt_tokens import refusal

NODE = member_node(CLUSTER, 1, "n1")


OPERATOR = (("authorization", f"Bearer {TOKEN}"),)


async def invite(served: ServedMember, name: str = "anna", role: str = "viewer") -> str:
    request = pb.InviteRequest(name=name, role=role, duration_ms=60_000)
    answer: pb.InviteResponse = await served.admin.Invite(request, metadata=OPERATOR)
    return answer.token


def test_a_token_is_valid_until_it_is_withdrawn(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 1, TOKEN) as served:
            leader = await served.leader()
            is_invited = InvitationCalls(leader.serving).is_invited
            token = await invite(leader)
            assert await is_invited(token)
            assert not await is_invited(InvitationTokens(NODE).make("viewer", "anna")), (
                "another token of this name"
            )
            assert token.encode() not in repr(leader.member.state.invitations).encode()
            listed = await leader.admin.GetInvitations(pb.GetInvitationsRequest(), metadata=OPERATOR)
            assert [(one.name, one.role) for one in listed.invitations] == [("anna", "viewer")]
            await leader.admin.Uninvite(pb.UninviteRequest(name="anna"), metadata=OPERATOR)
            assert not await is_invited(token)

    run(scenario())


def test_a_member_with_an_old_log_waits_for_a_new_invitation(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 3, TOKEN) as served:
            leader, follower = await served.leader(), await served.follower()
            served.cluster.wire.isolate(follower.member.store_id)
            token = await invite(leader)
            assert follower.member.state.invitations == ()
            served.cluster.wire.heal()
            assert await InvitationCalls(follower.serving).is_invited(token)

    run(scenario())


def test_wrong_invitations_are_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 1, TOKEN) as served:
            leader = await served.leader()
            with pytest.raises(grpc.aio.AioRpcError, match="'root' is not a role"):
                await invite(leader, role="root")
            with pytest.raises(grpc.aio.AioRpcError, match="is not a valid name"):
                await invite(leader, name="a/b")

    run(scenario())


def test_a_worker_cannot_join_with_the_store_of_a_member(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served_cluster(tmp_path, 1, TOKEN) as served:
            leader = await served.leader()
            leader.member.state.removed_stores |= {9}
            metadata = (("authorization", f"Bearer {await invite(leader, 'w', 'worker')}"),)
            assert (await leader.admin.Join(pb.JoinRequest(store_id="ab"), metadata=metadata)).token
            for store_id, reason in (
                ("1", "store 0000000000000001 belongs to the member n1"),
                ("9", "was removed from the cluster"),
                ("x", "store id"),
            ):
                with pytest.raises(grpc.aio.AioRpcError, match=reason):
                    await leader.admin.Join(pb.JoinRequest(store_id=store_id), metadata=metadata)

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
