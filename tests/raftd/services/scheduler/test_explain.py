"""Tests for scheduling constraints in Explain and Status responses, from leaders and followers."""

from __future__ import annotations

from pathlib import Path

import grpc

from raftd.pb import scheduler_pb2 as pb
from tests.raftd.services.members import grpc_cluster
from tests.raftd.services.scheduler.requests import STALE, attach_executor, make_task, submit
from tests.raftd.services.servers import rpc_failure
from tests.support.waiting import eventually


async def test_explain_is_served_by_leader_unless_stale(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader, executor = await attach_executor(cluster)
        follower = await cluster.follower()
        (reply,) = await submit(leader, make_task("first", require={"gpu": "a100"}))
        request = pb.ExplainRequest(task_id=reply.accepted.task_id)

        # Both members return the leader's explanation.
        for node in (leader, follower):
            response = await node.stub.Explain(request, timeout=30)
            assert response.task.task_id == reply.accepted.task_id
            assert "waiting for a node" in response.summary
            (verdict,) = response.nodes
            assert verdict.node == leader.member.name
            assert not verdict.fits
            assert not verdict.available
            assert list(verdict.reasons) == ["label gpu=a100 is missing"]
            assert response.read.served_by == leader.member.name
            assert not response.read.stale

        # The leader knows that the executor has disconnected.
        await executor.detach()
        session = leader.member.sessions.session
        await eventually(lambda: session(leader.member.name) is None, 20, "the stream to close")
        response = await follower.stub.Explain(request, timeout=30)
        assert "not connected to the leader" in response.nodes[0].reasons

        # A stale read is served by the follower.
        request.options.CopyFrom(STALE)
        await eventually(lambda: follower.member.state.tasks.get(1), 10, "the task")
        response = await follower.stub.Explain(request, timeout=30)
        # Only the leader knows which streams are open.
        assert list(response.nodes[0].reasons) == ["label gpu=a100 is missing"]
        assert response.read.stale

        # An unknown task is an error.
        code, _ = await rpc_failure(leader.stub.Explain(pb.ExplainRequest(task_id="t99"), timeout=30))
        assert code is grpc.StatusCode.NOT_FOUND


async def test_multi_slot_task_has_one_status_row_per_slot(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, _ = await attach_executor(cluster, slots=3)
        await submit(leader, make_task("first", slots=2))
        await eventually(lambda: leader.member.state.nodes["n1"].occupants, 10, "the placement")
        status = await leader.stub.Status(pb.StatusRequest(), timeout=30)
        assert [(row.slot, row.task_id) for row in status.executing] == [(0, "t1"), (1, "t1")]
