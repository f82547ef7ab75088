"""Tests for RPCs and streams that outlive their token.

``invite`` returns a token for the user anna, which ``revoke_invitation`` invalidates. Tests that submit tasks attach an
executor first, because a task is rejected until some node offers its kind.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd.pb import admin_pb2
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.wire.stream import Stream
from tests.raftd.services.admin.invitations import invite
from tests.raftd.services.members import GrpcMember, grpc_cluster
from tests.raftd.services.scheduler.requests import attach_executor
from tests.raftd.services.servers import channel_to, rpc_error_code
from tests.support.waiting import eventually


async def revoke_invitation(leader: GrpcMember) -> None:
    await leader.admin.RevokeInvitation(admin_pb2.RevokeInvitationRequest(name="anna"))


async def read_all(call: Any) -> None:
    """Drain a stream, whose status arrives only after its last message."""
    while await call.read():
        pass


def make_request(request_id: str) -> pb.SubmitRequest:
    return pb.SubmitRequest(submissions=[pb.Submission(kind="noop", request_id=request_id)])


async def test_request_body_sent_after_revocation_is_rejected(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        async with channel_to(leader.address, await invite(leader, role="operator")) as channel:
            # Open a unary RPC as a stream, so that its token is sent now and its body later.
            call: Any = channel.stream_unary("/raftd.v2.Admin/TakeSnapshot")()
            await SchedulerStub(channel).ListTasks(pb.ListTasksRequest())  # ensures that the RPC has started
            await revoke_invitation(leader)
            await call.write(b"")
            await call.done_writing()
            assert await rpc_error_code(call) == "unauthenticated"


async def test_open_stream_cannot_submit_after_revocation(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, _ = await attach_executor(cluster)
        async with channel_to(leader.address, await invite(leader, role="submitter")) as channel:
            stream = Stream(SchedulerStub(channel).Run())
            await stream.write(pb.RunRequest(correlation_id=1, submit=make_request("a")))
            await stream.read()

            await revoke_invitation(leader)
            with pytest.raises(grpc.aio.AioRpcError):  # noqa:PT012  # the stream may have ended already
                await stream.write(pb.RunRequest(correlation_id=2, submit=make_request("b")))
                await stream.read()
        assert len(leader.member.state.tasks) == 1


async def test_follower_unaware_of_revocation_cannot_forward_writes(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader, _ = await attach_executor(cluster)
        follower = await cluster.follower()
        token = await invite(leader, role="submitter")
        await eventually(
            lambda: follower.member.state.invitations, timeout_s=20, what="the invitation to replicate"
        )
        async with channel_to(follower.address, token) as channel:
            stub = SchedulerStub(channel)
            stream = Stream(stub.Run())
            # t99 does not exist, so the watch is idle after its first message. Request "a" creates t1.
            watch = stub.Watch(pb.WatchRequest(task_ids=["t99"]))
            await watch.read()
            await stream.write(pb.RunRequest(correlation_id=1, submit=make_request("a")))
            await stream.read()

            # The follower misses the revocation, but the leader rejects what it forwards.
            cluster.network.isolate(follower.member.store_id)  # only Raft's messages are lost
            await revoke_invitation(leader)
            await stream.write(pb.RunRequest(correlation_id=2, submit=make_request("b")))
            message = await stream.read()
            reply = message.responses[0].replies[0]
            assert reply.error.code == "unauthenticated"
            assert await rpc_error_code(stub.Cancel(pb.CancelRequest(ids=["t1"]))) == "unauthenticated"
            assert follower.member.state.invitations

            # Once it learns of the revocation, the follower rejects reads and closes idle streams.
            cluster.network.heal()
            assert await rpc_error_code(stub.GetTask(pb.GetTaskRequest(task_id="t1"))) == "unauthenticated"
            assert await rpc_error_code(stream.read()) == "unauthenticated"
            assert await rpc_error_code(read_all(watch)) == "unauthenticated"
        assert len(leader.member.state.tasks) == 1
