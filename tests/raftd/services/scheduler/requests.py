"""Builds and sends common Scheduler requests."""

from __future__ import annotations

from raftd.pb import scheduler_pb2 as pb
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.services.members import GrpcCluster, GrpcMember
from tests.support.waiting import eventually

STALE = pb.ReadOptions(stale=True)


async def attach_executor(cluster: GrpcCluster, *, slots: int = 1) -> tuple[GrpcMember, FakeExecutor]:
    """Attach a fake executor to the leader, wait for its lease, and return both."""
    leader = await cluster.leader()
    executor = FakeExecutor(leader.member.name, leader.member.store_id, slots=slots)
    executor.auto_heartbeat = True  # on a busy machine, a test can take longer than the lease
    executor.attach(leader.member)
    await eventually(lambda: executor.renewals, 10, "a renewal")
    return leader, executor


async def submit(node: GrpcMember, *submissions: pb.Submission) -> list[pb.SubmitReply]:
    return list((await node.stub.Submit(pb.SubmitRequest(submissions=submissions), timeout=30)).replies)


def make_task(request_id: str = "", *args: str, **fields: object) -> pb.Submission:
    return pb.Submission(kind="noop", request_id=request_id, args=args, **fields)  # type: ignore[arg-type]  # arbitrary fields


def make_array(request_id: str, count: int, *args: str) -> pb.Submission:
    return make_task(request_id, *args, array=pb.Array(first_index=0, last_index=count - 1))
