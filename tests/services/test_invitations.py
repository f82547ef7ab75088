"""Invitations on a member: their tokens, what these allow, and which workers may join."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import pytest

from raftd.errors import ConfigError, InvalidRequest, NameTaken, StoreRemoved
from raftd.node.clock import ClusterClock
from raftd.pb import admin_pb2 as pb
from raftd.scheduler.commands import Command
from raftd.scheduler.replies import Reply
from raftd.services.forwarding import Forwarder
from raftd.services.invitations import Invitations
from raftd.services.tokens import InvitationTokens, attempt_key
from raftd.transport.caller import Caller
from raftd.transport.faults import FaultTable
from tests.certificates import TOKEN, member_node
from tests.scheduler.world import World
from tests.services.hosts import CLUSTER, FakeNode, FakeStores, channel_to, make_host, run, serving
from tests.services.test_admin import StoppedClock
from tests.services.test_attempt_tokens import refusal

NODE = member_node(CLUSTER, 1, "n1")


class Log:
    """A leader that applies commands at once, or only before the next read: like a follower with an old log."""

    def __init__(self) -> None:
        self.world = World()
        self.waiting: list[Command] = []
        self.is_late = False

    async def propose(self, commands: Sequence[Command], *, timeout: float) -> tuple[Reply, ...]:
        if self.is_late:
            self.waiting += commands
            return (cast("Reply", None),)
        return self.world.apply(*commands).replies

    async def read(self, read: Any, *, timeout: float) -> Any:
        if self.waiting:
            self.world.apply(*self.waiting)
            self.waiting.clear()
        return read()


def invitations(path: Path, log: Log) -> Invitations:
    node = FakeNode()
    node.follow(1, leads=True)
    forwarder = Forwarder(node, lambda _: None, Caller(NODE, FaultTable("n1", None)))
    clock = ClusterClock(StoppedClock())
    clock.observe(log.world.now_ms)
    return Invitations(
        NODE, log, lambda: log.world.state, clock, FakeStores(removed=[9]), forwarder, lambda *_: b"signed"
    )


def test_a_token_is_valid_until_it_is_withdrawn(tmp_path: Path) -> None:
    async def scenario() -> None:
        log = Log()
        found = invitations(tmp_path, log)
        token = (await found.invite(pb.InviteRequest(name="anna", role="viewer", duration_ms=5), 1)).token
        assert await found.is_valid(token)
        assert not await found.is_valid(InvitationTokens(NODE).make("viewer", "anna")), (
            "another token of this name"
        )
        assert token.encode() not in repr(log.world.state.invitations).encode()
        await found.uninvite(pb.UninviteRequest(name="anna"), 1)
        assert not await found.is_valid(token)

    run(scenario())


def test_a_member_with_an_old_log_waits_for_a_new_invitation(tmp_path: Path) -> None:
    async def scenario() -> None:
        log = Log()
        log.is_late = True
        found = invitations(tmp_path, log)
        token = (await found.invite(pb.InviteRequest(name="anna", role="viewer"), 1)).token
        assert log.world.state.invitations == ()
        assert await found.is_valid(token)

    run(scenario())


def test_wrong_invitations_are_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        found = invitations(tmp_path, Log())
        with pytest.raises(InvalidRequest, match="'root' is not a role"):
            await found.invite(pb.InviteRequest(name="anna", role="root"), 1)
        with pytest.raises(ConfigError, match="is not a valid name"):
            await found.invite(pb.InviteRequest(name="a/b", role="viewer"), 1)

    run(scenario())


def test_a_worker_cannot_join_with_the_store_of_a_member(tmp_path: Path) -> None:
    found = invitations(tmp_path, Log())
    assert found.join(pb.JoinRequest(store_id="ab")).token == attempt_key(TOKEN)
    with pytest.raises(NameTaken, match="store 0000000000000002 belongs to the member n2"):
        found.join(pb.JoinRequest(store_id="2"))
    with pytest.raises(StoreRemoved):
        found.join(pb.JoinRequest(store_id="9"))
    with pytest.raises(ConfigError):
        found.join(pb.JoinRequest(store_id="x"))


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
