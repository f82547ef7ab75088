"""Tests for forwarding RPCs to the leader.

An RPC is forwarded at most one hop, and retried after a failure only if it had no effect.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, cast

import grpc
import pytest

from raftd import errors
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.rpc.grpc_status import Context, LocalContext
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal, set_principal
from raftd.services.forwarding import Forwarder
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import FORWARDED_KEY, PeerClient
from tests.raftd.services.servers import (
    FakeNode,
    FakeStores,
    Host,
    channel_to,
    fail_once,
    make_host,
    node_channel,
    rpc_failure,
    serving,
)
from tests.support.certificates import member_node
from tests.support.waiting import eventually

Code = grpc.StatusCode


def three_hosts(path: Path) -> tuple[Host, Host, Host]:
    return make_host(path, 1), make_host(path, 2), make_host(path, 3)


def lead(leader: Host, *followers: Host) -> None:
    leader.node.follow(leader.local.store_id, leads=True)
    for follower in followers:
        follower.node.follow(leader.local.store_id)


async def test_a_follower_forwards_a_call_to_the_leader(tmp_path: Path) -> None:
    n1, n2, n3 = three_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        lead(n1, n2, n3)
        call = SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30)
        assert (await call).replies[0].request_id == "n1"
        assert dict(await call.trailing_metadata())["raftd-leader"] == f"n1={n1.address}"
        assert 20 < n1.scheduler.remaining_s < 30, "the deadline is forwarded with the call"


async def test_a_forwarded_call_is_not_forwarded_again(tmp_path: Path) -> None:
    """n2 has forwarded a call to n3, which is not the leader. n3 must refuse it and name the leader, n1."""
    n1, n2, n3 = three_hosts(tmp_path)
    async with serving(n1, n2, n3), node_channel(n2.local, n3.address) as channel:
        lead(n1, n3)
        metadata = n2.caller.metadata(n3.remote, (FORWARDED_KEY, "n2"))
        code, trailing = await rpc_failure(
            SchedulerStub(channel).Submit(pb.SubmitRequest(), metadata=metadata)
        )
        assert (code, trailing["raftd-error"]) == (Code.UNAVAILABLE, "not_leader")
        assert trailing["raftd-leader"] == f"n1={n1.address}"
        assert n1.scheduler.answered == 0


async def test_a_call_waits_for_a_leader(tmp_path: Path) -> None:
    n1, n2, _ = three_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        call = asyncio.ensure_future(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        lead(n1)
        n2.node.follow(2)  # n2 is elected, but does not serve yet
        n2.node.follow(0)
        lead(n1, n2)
        assert (await call).replies[0].request_id == "n1"


async def test_a_node_that_becomes_the_leader_answers_a_waiting_call_itself(tmp_path: Path) -> None:
    n1, n2, _ = three_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        n2.node.follow(2)
        call = asyncio.ensure_future(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        n2.node.follow(2, leads=True)
        assert (await call).replies[0].request_id == "n2"


async def test_a_node_that_becomes_the_leader_asks_again_whether_the_caller_is_allowed() -> None:
    node = FakeNode()

    def check() -> None:
        if node.is_leader:  # only now it has applied the withdrawal
            raise errors.Unauthenticated("revoked")

    async def submit() -> pb.SubmitResponse:
        return pb.SubmitResponse()

    caller = PeerClient(member_node(1, 1, "n1"), FaultTable("n1", None))
    forwarder = Forwarder(cast("Any", node), cast("Any", FakeStores()), caller)
    set_principal(Principal(AccessRole.SUBMITTER), check)
    asyncio.get_running_loop().call_soon(lambda: node.follow(1, leads=True))
    with pytest.raises(errors.Unauthenticated):
        await forwarder.leader_or_forward(pb.SubmitRequest(), cast("Context", LocalContext(30)), submit)


async def test_without_a_leader_a_call_fails_before_its_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.services.forwarding.LEADER_WAIT_S", 3_600)
    # The real margin before the deadline is too short for a busy machine.
    monkeypatch.setattr("raftd.services.forwarding.remaining_s", lambda _: 0.2)
    n1, _, _ = three_hosts(tmp_path)
    async with serving(n1), channel_to(n1.address) as channel:
        code, trailing = await rpc_failure(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        assert (code, trailing["raftd-error"]) == (Code.UNAVAILABLE, "no_leader")


async def test_a_removed_node_tells_callers_to_ask_another_node(tmp_path: Path) -> None:
    class Waits(FakeNode):
        async def leader_changed(self) -> None:
            raise AssertionError("no leader is known")

    async def never() -> pb.SubmitResponse:
        raise AssertionError("it does not lead")

    caller = PeerClient(member_node(1, 1, "n1"), FaultTable("n1", None))
    forwarder = Forwarder(cast("Any", Waits()), cast("Any", FakeStores(removed=[1])), caller)
    context = cast("Context", LocalContext(30))
    with pytest.raises(errors.NoLeader, match="n1 was removed"):
        await forwarder.leader_or_forward(pb.SubmitRequest(), context, never)


@pytest.mark.parametrize("error", [errors.NotLeader("no"), errors.NoLeader("no"), errors.ShuttingDown("no")])
async def test_a_call_without_effect_is_tried_again(tmp_path: Path, error: errors.RaftdError) -> None:
    n1, n2, _ = three_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        lead(n1, n2)
        n1.scheduler.fail = fail_once(error)
        answer = await SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30)
        assert answer.replies[0].request_id == "n1"


async def test_a_leader_that_cannot_be_reached_is_waited_for(tmp_path: Path) -> None:
    n1, n2, n3 = three_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        lead(n1, n2, n3)
        n2.faults.change([("n2", "n1")], [], heal=False)
        call = asyncio.ensure_future(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        await asyncio.sleep(0)
        lead(n3, n2)
        assert (await call).replies[0].request_id == "n3"
        assert n1.scheduler.answered == 0


@pytest.mark.parametrize(
    ("error", "code", "word"),
    [
        (errors.OutcomeUnknown("?"), Code.ABORTED, "outcome_unknown"),
        (errors.QueueFull("full"), Code.RESOURCE_EXHAUSTED, "queue_full"),
        (errors.DeadlineExceeded("late"), Code.DEADLINE_EXCEEDED, "deadline_exceeded"),
        (errors.PeerUnreachable("n1 cannot reach the new member"), Code.UNAVAILABLE, "peer_unreachable"),
    ],
)
async def test_an_answer_of_the_leader_is_final(
    tmp_path: Path, error: errors.RaftdError, code: Code, word: str
) -> None:
    n1, n2, _ = three_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        lead(n1, n2)
        n1.scheduler.fail = fail_once(error)
        found, trailing = await rpc_failure(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        assert (found, trailing["raftd-error"]) == (code, word)


async def test_a_write_whose_answer_is_lost_has_an_unknown_outcome(tmp_path: Path) -> None:
    n1, n2, n3 = three_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        lead(n1, n2, n3)
        n1.faults.change([("n1", "n2")], [], heal=False)
        code, trailing = await rpc_failure(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        assert (code, trailing["raftd-error"]) == (Code.ABORTED, "outcome_unknown")
        assert n1.scheduler.answered == 1


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_write_that_a_lost_leader_had_received_has_an_unknown_outcome(
    tmp_path: Path, hangs: bool
) -> None:
    n1, n2, n3 = three_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        lead(n1, n2, n3)
        n1.scheduler.hold.clear()
        call = asyncio.ensure_future(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        await eventually(lambda: n1.scheduler.remaining_s, 10, "the leader has the call")
        if not hangs:
            await n1.server.stop(0)
        lead(n3, n2)
        code, trailing = await rpc_failure(call)
        assert (code, trailing["raftd-error"]) == (Code.ABORTED, "outcome_unknown")
        assert n3.scheduler.answered == 0


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_read_that_a_lost_leader_had_received_is_sent_to_the_next_leader(
    tmp_path: Path, hangs: bool
) -> None:
    n1, n2, n3 = three_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        lead(n1, n2, n3)
        n1.scheduler.hold.clear()
        call = asyncio.ensure_future(SchedulerStub(channel).Status(pb.StatusRequest(), timeout=30))
        await eventually(lambda: n1.scheduler.remaining_s, 10, "the leader has the call")
        if not hangs:
            await n1.server.stop(0)
        lead(n3, n2)
        assert (await call).read.served_by == "n3"


async def test_a_call_is_forwarded_if_the_leadership_is_lost_before_the_append(tmp_path: Path) -> None:
    n1, n2, _ = three_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n1.address) as channel:
        n1.node.follow(1, leads=True)

        def step_down() -> Exception | None:
            lead(n2, n1)
            return errors.NotLeader("stepped down")

        n1.scheduler.fail = step_down
        answer = await SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30)
        assert answer.replies[0].request_id == "n2"


# --- reads that any node answers ----------------------------------------------------------------------------------


async def test_a_read_that_waits_for_a_frozen_leader_continues_with_the_next_one(tmp_path: Path) -> None:
    n2 = make_host(tmp_path, 2)
    async with serving(n2), channel_to(n2.address) as channel:
        n2.node.follow(1)
        n2.scheduler.hold.clear()
        call = asyncio.ensure_future(SchedulerStub(channel).GetTask(pb.GetTaskRequest(), timeout=30))
        await eventually(lambda: n2.scheduler.remaining_s, 10, "it asks the leader")
        n2.scheduler.remaining_s = 0.0
        n2.node.follow(3)
        await eventually(lambda: n2.scheduler.remaining_s, 10, "it asks the next one")
        n2.scheduler.hold.set()
        assert (await call).read.served_by == "n2"
        assert n2.scheduler.answered == 1, "the first call was cancelled"


@pytest.mark.parametrize(
    "error",
    [errors.NotLeader("no"), errors.NoLeader("no"), errors.PeerUnreachable("no"), errors.ShuttingDown("no")],
)
async def test_a_read_that_is_not_confirmed_is_tried_again(tmp_path: Path, error: errors.RaftdError) -> None:
    n1, n2, _ = three_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        lead(n1, n2)
        n2.scheduler.fail = fail_once(error)
        assert (await SchedulerStub(channel).GetTask(pb.GetTaskRequest(), timeout=30)).read.served_by == "n2"
        assert n1.scheduler.answered == 0, "it is never forwarded"


async def test_a_read_without_a_leader_fails_instead_of_returning_old_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.services.forwarding.LEADER_WAIT_S", 0.2)
    n2 = make_host(tmp_path, 2)
    async with serving(n2), channel_to(n2.address) as channel:
        n2.scheduler.fail = lambda: errors.NoLeader("nobody leads")
        code, trailing = await rpc_failure(SchedulerStub(channel).GetTask(pb.GetTaskRequest(), timeout=30))
        assert (code, trailing["raftd-error"]) == (Code.UNAVAILABLE, "no_leader")
