"""Tests for leader-only RPCs and streams that reach the wrong node or carry invalid messages."""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc
import pytest

from raftd.base.formats import FORMAT
from raftd.errors import NoLeader
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.attach.messages import Assignment, AttachDown
from raftd.scheduler.state.model import Invitation
from raftd.spec.records import FencingToken
from raftd.transport.channels import RemoteNode, rpc_metadata
from raftd.wire.stream import Stream
from tests.raftd.node.cluster import CLUSTER_ID
from tests.raftd.scheduler.world import INVITE_WORKERS
from tests.raftd.services.members import GrpcMember, grpc_cluster
from tests.raftd.services.scheduler.requests import STALE, attach_executor, make_task, submit
from tests.raftd.services.servers import rpc_failure
from tests.support.certificates import worker_node
from tests.support.waiting import eventually

Code = grpc.StatusCode


HELLO = pb.AttachUp(hello=pb.Hello(incarnation=1, role="worker", address="w9:1", slots=1, format=FORMAT))


@pytest.mark.parametrize(
    ("messages", "code", "error_code"),
    [
        pytest.param([pb.AttachUp()], Code.INVALID_ARGUMENT, "invalid_request", id="empty"),
        pytest.param(
            [pb.AttachUp(heartbeat=pb.Heartbeat(sequence=1))],
            Code.INVALID_ARGUMENT,
            "invalid_request",
            id="no-hello",
        ),
        pytest.param(
            [pb.AttachUp(hello=pb.Hello(incarnation=1, role="none"))],
            Code.INVALID_ARGUMENT,
            "invalid_request",
            id="unknown-role",
        ),
        # The unset outcome is treated like one from a newer version.
        pytest.param(
            [HELLO, pb.AttachUp(finished=[pb.AttemptFinished(task_id="t1")])],
            Code.UNIMPLEMENTED,
            "incompatible_version",
            id="unknown-outcome",
        ),
        pytest.param(
            [HELLO, pb.AttachUp(finished=[pb.AttemptFinished(task_id="x")])],
            Code.INVALID_ARGUMENT,
            "invalid_request",
            id="malformed-task-id",
        ),
    ],
)
async def test_invalid_attach_message_closes_stream(
    tmp_path: Path, messages: list[pb.AttachUp], code: grpc.StatusCode, error_code: str
) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        stream = await attach(leader, *messages)
        actual, trailing = await asyncio.wait_for(rpc_failure(read_all(stream)), 30)
        assert actual == code
        assert trailing["raftd-error"] == error_code
        assert leader.member.sessions.session("w9") is None


async def attach(node: GrpcMember, *messages: pb.AttachUp) -> Stream[pb.AttachUp, pb.AttachDown]:
    """Open an Attach stream as the worker w9, and send these messages."""
    # Admit the worker by editing the state, since a follower cannot propose an invitation.
    node.member.state.invitations = (Invitation("workers", "worker", INVITE_WORKERS.token_digest),)
    worker = worker_node(CLUSTER_ID, store_id=9, name="w9")
    stream = Stream(
        node.worker_stub.Attach(
            metadata=rpc_metadata(worker, RemoteNode(name="", store_id=0, address=node.address))
        )
    )
    for message in messages:
        await stream.write(message)
    return stream


async def read_all(stream: Stream[pb.AttachUp, pb.AttachDown]) -> None:
    while True:
        await stream.read()


async def test_close_reason_is_delivered_on_congested_stream(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        stream = await attach(leader, HELLO)
        sessions = leader.member.sessions
        await eventually(lambda: sessions.session("w9"), 10, "the session")
        session = sessions.session("w9")
        assert session is not None

        # Queue more data than flow control lets the leader write.
        assignment = Assignment(
            task_id=1,
            attempt=1,
            token=FencingToken(epoch=1, counter=1),
            slot=0,
            kind="noop",
            args=(),
            payload=b"p" * (900 * 1024),
        )
        for _ in range(40):
            session.push(AttachDown(start=(assignment,)))
        assert (await stream.read()).HasField("welcome")

        session.close(NoLeader("this node is no longer the leader"))
        await eventually(lambda: sessions.session("w9") is None, 10, "the session to close")
        code, trailing = await asyncio.wait_for(rpc_failure(read_all(stream)), 30)
        assert code == Code.UNAVAILABLE
        assert trailing["raftd-error"] == "no_leader"


async def test_follower_rejects_attach(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        stream = await attach(await cluster.follower(), HELLO)
        code, trailing = await asyncio.wait_for(rpc_failure(read_all(stream)), 30)
        assert code == Code.UNAVAILABLE
        assert trailing["raftd-error"] == "no_leader"


async def test_isolated_leader_fails_requests_and_forwards_after_heal(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        old_leader, executor = await attach_executor(cluster)
        await submit(old_leader, make_task("before"))

        cluster.network.isolate(old_leader.member.store_id)
        last_index = old_leader.member.node.status().last_index
        write = asyncio.ensure_future(
            rpc_failure(old_leader.stub.Submit(pb.SubmitRequest(submissions=[make_task("lost")]), timeout=20))
        )
        read = asyncio.ensure_future(rpc_failure(old_leader.stub.Status(pb.StatusRequest(), timeout=1)))
        await eventually(lambda: old_leader.member.node.status().last_index > last_index, 10, "the entry")

        elected = await cluster.raft.leader(exclude=old_leader.member.store_id)
        new_leader = cluster.nodes[elected.store_id]
        (reply,) = await submit(new_leader, make_task("after"))
        assert reply.accepted.task_id == "t2"  # "lost" used up no id

        # The old leader fails the pending requests, but still serves stale reads.
        _, write_trailing = await write
        assert write_trailing["raftd-error"] == "outcome_unknown"
        read_code, _ = await read
        assert read_code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
        stale = await old_leader.stub.Status(pb.StatusRequest(options=STALE), timeout=20)
        assert stale.read.stale
        assert not stale.quorum.ok
        assert stale.pending + stale.running == 1  # only "before"

        cluster.network.heal()
        fresh = await old_leader.stub.Status(pb.StatusRequest(), timeout=30)
        assert fresh.read.served_by == new_leader.member.name
        # The uncommitted task was discarded.
        assert fresh.pending + fresh.running == 2
        await executor.detach()
