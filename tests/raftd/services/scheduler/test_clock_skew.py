"""Tests for clock skew: no request is rejected, no timer fires early, and task timestamps stay correct."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftd.pb import scheduler_pb2 as pb
from tests.raftd.services.members import served_cluster
from tests.raftd.services.scheduler.requests import make_task, ready, submit
from tests.support.waiting import eventually

HOUR_MS = 3_600_000
ERRORS_MS = {"ahead": 2 * HOUR_MS, "behind": -2 * HOUR_MS, "in 1970": -1_700_000_000_000}


def graph_request(request_id: str, age_ms: int) -> pb.SubmitGraphRequest:
    task = pb.GraphTask(submission=pb.Submission(kind="noop"))
    return pb.SubmitGraphRequest(graph=pb.Graph(request_id=request_id, request_age_ms=age_ms, tasks=[task]))


@pytest.mark.parametrize("error_ms", ERRORS_MS.values(), ids=ERRORS_MS)
async def test_the_wall_clock_of_a_leader_affects_no_decision(tmp_path: Path, error_ms: int) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader, executor = await ready(served)
        wall_ms = leader.member.clock.wall_ms()
        await submit(
            leader, make_task("before", request_age_ms=0, queue_timeout_ms=HOUR_MS, delay_ms=HOUR_MS)
        )
        leader.member.clock.wall_shift_ms = error_ms
        await submit(leader, make_task("wrong", request_age_ms=0, queue_timeout_ms=HOUR_MS, delay_ms=HOUR_MS))
        await executor.detach()
        # Stop the leader with the wrong clock. Another node then leads.
        await leader.member.stop()
        other, executor = await ready(served)
        (reply,) = await submit(other, make_task("after", request_age_ms=0))
        assert reply.accepted.task_id, reply
        answer = await other.stub.ListTasks(pb.ListTasksRequest(), timeout=30)
        states = {task.request_id: task.state for task in answer.tasks}
        assert states["before"] == states["wrong"] == pb.TASK_STATE_PENDING
        for task in answer.tasks:
            assert abs(task.submitted_at_ms - wall_ms) < 60_000, task.request_id
        await executor.detach()


async def test_only_the_age_of_a_request_id_decides_whether_it_is_refused(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader, executor = await ready(served)
        await submit(leader, make_task("first", request_age_ms=0))
        for to in (leader, await served.follower()):
            codes = []
            for age_ms in (HOUR_MS // 4, HOUR_MS, (1 << 64) - 1):
                name = f"{to.member.name}-{age_ms}"
                replies = await submit(to, make_task(name, request_age_ms=age_ms))
                replies.append(
                    (await to.stub.SubmitGraph(graph_request(f"g{name}", age_ms), timeout=30)).reply
                )
                item = pb.RetryItem(task_id="t1", request_id=f"r{name}", request_age_ms=age_ms)
                [retry] = (await to.stub.Retry(pb.RetryRequest(items=[item]), timeout=30)).replies
                codes.append([*(reply.error.code for reply in replies), retry.error.code])
            assert codes == [["", "", "rejected"], ["request_expired"] * 3, ["request_expired"] * 3]
            # A known request id is answered, whatever age the client reports.
            (known,) = await submit(to, make_task("first", request_age_ms=HOUR_MS))
            assert known.accepted.duplicate
        await executor.detach()


async def test_the_time_in_a_frozen_node_counts_for_the_age_of_a_request(tmp_path: Path) -> None:
    """After a node was frozen for an hour, it reads a request that may have arrived before the hour.

    The client has probably retried at another node, and the record of the request id may already be deleted. So the
    node must refuse the request.
    """
    async with served_cluster(tmp_path, 3) as served:
        _, executor = await ready(served)
        follower = await served.follower()
        now_s = asyncio.get_running_loop().time()
        follower.member.node.loop.ticker.lag.record(now_s - HOUR_MS / 1_000, now_s)
        (reply,) = await submit(follower, make_task("a", request_age_ms=0))
        assert reply.error.code == "request_expired"
        (reply,) = await submit(follower, make_task("b"))
        assert reply.accepted.task_id, "an id without an age cannot be too old"
        await eventually(lambda: executor.started, 10, "it runs")
        await executor.detach()
