"""Tests for the limit on submitted tasks in flight."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import local_context
from raftd.scheduler.state.replies import Reply
from raftd.services.scheduler import load_shedding
from raftd.services.scheduler.load_shedding import MAX_SMALL_TASKS, MAX_TASKS_IN_FLIGHT, TaskLimiter
from raftd.services.scheduler.submissions import SubmissionHandler
from raftd.services.scheduler.validation import MAX_TASKS, Request
from tests.raftd.services.members import grpc_cluster
from tests.raftd.services.scheduler.requests import attach_executor, make_array, make_task, submit
from tests.raftd.services.scheduler.run_client import RunClient
from tests.raftd.services.servers import rpc_failure
from tests.support.waiting import eventually

BULK = MAX_SMALL_TASKS + 1


def make_graph(request_id: str) -> pb.SubmitGraphRequest:
    tasks = [pb.GraphTask(key=f"task{number}", submission=make_task()) for number in range(BULK)]
    return pb.SubmitGraphRequest(graph=pb.Graph(request_id=request_id, tasks=tasks))


@pytest.mark.parametrize("shape", ["batch", "array", "graph"])
async def test_bulk_request_in_flight_sheds_only_other_bulk_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shape: str
) -> None:
    is_held, may_continue = asyncio.Event(), asyncio.Event()
    propose = SubmissionHandler._propose

    async def hold_first(self: SubmissionHandler, requests: Sequence[Request], *args: Any) -> list[Reply]:
        if not is_held.is_set():
            is_held.set()
            await may_continue.wait()
        return await propose(self, requests, *args)

    monkeypatch.setattr(SubmissionHandler, "_propose", hold_first)
    monkeypatch.setattr(load_shedding, "MAX_TASKS_IN_FLIGHT", 10)
    monkeypatch.setattr(load_shedding, "MAX_WAIT_S", 0)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)

        async def submit_bulk() -> pb.SubmitReply:
            if shape == "graph":
                response: pb.SubmitGraphResponse = await leader.stub.SubmitGraph(make_graph(""))
                return response.reply
            tasks = [make_array("", BULK)] if shape == "array" else [make_task()] * BULK
            return (await submit(leader, *tasks))[0]

        first = asyncio.create_task(submit_bulk())
        await is_held.wait()

        bulk = pb.SubmitRequest(submissions=[make_array("array", BULK)])
        _, metadata = await rpc_failure(leader.stub.Submit(bulk))
        assert metadata["raftd-error"] == "overloaded"
        _, metadata = await rpc_failure(leader.stub.SubmitGraph(make_graph("graph")))
        assert metadata["raftd-error"] == "unavailable"  # which released clients retry
        client = RunClient(leader)
        await client.send(pb.RunRequest(correlation_id=1, submit=bulk))
        await eventually(client.submit_responses, 20, "the response")
        assert client.submit_responses()[0].replies[0].error.code == "overloaded"
        client.call.cancel()
        assert (await submit(leader, make_task()))[0].accepted.task_id == "t1"

        may_continue.set()
        assert (await first).HasField("accepted")
        assert (await submit_bulk()).HasField("accepted")
        await executor.detach()


async def test_largest_request_is_not_overtaken_by_a_client_that_resubmits_immediately() -> None:
    limiter, admitted = TaskLimiter(), []

    async def submit_repeatedly(task_count: int, repeats: int) -> None:
        for _ in range(repeats):
            await limiter.acquire(task_count, local_context())
            admitted.append(task_count)
            await asyncio.sleep(0)
            limiter.release(task_count)

    await asyncio.gather(submit_repeatedly(MAX_TASKS_IN_FLIGHT, 3), submit_repeatedly(MAX_TASKS, 1))
    assert admitted.index(MAX_TASKS) == 1


async def test_cancelled_waiter_does_not_block_the_next() -> None:
    limiter = TaskLimiter()
    await limiter.acquire(MAX_TASKS, local_context())
    first, second = (asyncio.create_task(limiter.acquire(MAX_TASKS, local_context())) for _ in range(2))
    await asyncio.sleep(0)
    limiter.release(MAX_TASKS)
    first.cancel()
    await second
