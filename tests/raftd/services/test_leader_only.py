"""Tests for leader-only RPCs and streams that reach the wrong node or carry invalid messages."""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc
import pytest

from raftd.base.formats import FORMAT
from raftd.errors import NoLeader
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.attach import Assignment, AttachDown
from raftd.scheduler.state.model import Invitation
from raftd.spec.records import FencingToken
from raftd.transport.channels import RemoteNode, rpc_metadata
from raftd.wire.stream import Stream
from tests.raftd.node.cluster import CLUSTER_ID
from tests.raftd.scheduler.world import INVITE_WORKERS
from tests.raftd.services.members import ServedMember, served_cluster
from tests.raftd.services.scheduler.requests import STALE, make_task, ready, submit
from tests.raftd.services.servers import rpc_failure
from tests.support.certificates import worker_node
from tests.support.waiting import eventually

Code = grpc.StatusCode


HELLO = pb.AttachUp(hello=pb.Hello(incarnation=1, role="worker", address="w9:1", slots=1, format=FORMAT))


@pytest.mark.parametrize(
    ("messages", "code", "word"),
    [
        ([pb.AttachUp()], Code.INVALID_ARGUMENT, "invalid_request"),
        ([pb.AttachUp(heartbeat=pb.Heartbeat(sequence=1))], Code.INVALID_ARGUMENT, "invalid_request"),
        ([pb.AttachUp(hello=pb.Hello(incarnation=1, role="king"))], Code.INVALID_ARGUMENT, "invalid_request"),
        (
            [HELLO, pb.AttachUp(finished=[pb.AttemptFinished(task_id="t1")])],
            Code.UNIMPLEMENTED,
            "incompatible_version",
        ),
        (
            [HELLO, pb.AttachUp(finished=[pb.AttemptFinished(task_id="x")])],
            Code.INVALID_ARGUMENT,
            "invalid_request",
        ),
    ],
    ids=["empty", "no-hello", "role", "unknown-outcome", "task"],
)
async def test_an_executor_with_invalid_messages_gets_an_error(
    tmp_path: Path, messages: list[pb.AttachUp], code: grpc.StatusCode, word: str
) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader = await served.leader()
        stream = await attach(leader, *messages)
        found, trailing = await asyncio.wait_for(rpc_failure(read_all(stream)), 30)
        assert (found, trailing["raftd-error"]) == (code, word)
        assert leader.member.sessions.session("w9") is None


async def attach(node: ServedMember, *messages: pb.AttachUp) -> Stream[pb.AttachUp, pb.AttachDown]:
    """Open an Attach stream as the worker w9, and send these messages."""
    node.member.state.invitations = (Invitation("workers", "worker", INVITE_WORKERS.token_digest),)
    worker = worker_node(CLUSTER_ID, 9, "w9")
    stream = Stream(node.worker_stub.Attach(metadata=rpc_metadata(worker, RemoteNode("", 0, node.address))))
    for message in messages:
        await stream.write(message)
    return stream


async def read_all(stream: Stream[pb.AttachUp, pb.AttachDown]) -> None:
    while True:
        await stream.read()


async def test_an_executor_that_does_not_read_gets_the_error_when_it_reads(tmp_path: Path) -> None:
    """The stream is full, so the leader cannot write any more. It must still end the call with an error."""
    async with served_cluster(tmp_path, 1) as served:
        leader = await served.leader()
        stream = await attach(leader, HELLO)
        sessions = leader.member.sessions
        await eventually(lambda: sessions.session("w9"), 10, "the session")
        session = sessions.session("w9")
        assert session is not None
        assignment = Assignment(1, 1, FencingToken(1, 1), 0, "noop", (), b"p" * (900 * 1024))
        for _ in range(40):
            session.push(AttachDown(start=(assignment,)))
        assert (await stream.read()).HasField("welcome")
        session.close(NoLeader("this node is no longer the leader"))
        await eventually(lambda: sessions.session("w9") is None, 10, "the end of the session")
        code, trailing = await asyncio.wait_for(rpc_failure(read_all(stream)), 30)
        assert (code, trailing["raftd-error"]) == (Code.UNAVAILABLE, "no_leader")


async def test_a_follower_refuses_executors(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        stream = await attach(await served.follower(), HELLO)
        code, trailing = await asyncio.wait_for(rpc_failure(read_all(stream)), 30)
        assert (code, trailing["raftd-error"]) == (Code.UNAVAILABLE, "no_leader")


async def test_an_isolated_leader_gives_no_wrong_answers_and_later_forwards_calls(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        old, executor = await ready(served)
        await submit(old, make_task("before"))
        served.cluster.wire.isolate(old.member.store_id)
        last_index = old.member.node.status().last_index
        write = asyncio.ensure_future(
            rpc_failure(old.stub.Submit(pb.SubmitRequest(submissions=[make_task("lost")]), timeout=20))
        )
        read = asyncio.ensure_future(rpc_failure(old.stub.Status(pb.StatusRequest(), timeout=1)))
        await eventually(lambda: old.member.node.status().last_index > last_index, 10, "the entry")
        new = served.served[(await served.cluster.leader(exclude=old.member.store_id)).store_id]
        (reply,) = await submit(new, make_task("after"))
        assert reply.accepted.task_id == "t2"
        assert (await write)[1]["raftd-error"] == "outcome_unknown"
        assert (await read)[0] in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
        stale = await old.stub.Status(pb.StatusRequest(options=STALE), timeout=20)
        assert (stale.read.stale, stale.quorum.ok, stale.pending + stale.running) == (True, False, 1)
        served.cluster.wire.heal()
        fresh = await old.stub.Status(pb.StatusRequest(), timeout=30)
        assert fresh.read.served_by == new.member.name
        assert fresh.pending + fresh.running == 2, "only what the majority has accepted"
        await executor.detach()
