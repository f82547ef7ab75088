"""Tests for the ListTasks and GetTask RPCs.

Raft, the scheduler and gRPC are real. Tasks are numbered t1, t2, ... and job arrays j1, j2, ... in submission order. A
page token is the id of the last task on the previous page.
"""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from raftd.pb import scheduler_pb2 as pb
from raftd.services.scheduler import service
from tests.raftd.services.members import grpc_cluster
from tests.raftd.services.scheduler.pending import leader_without_executor
from tests.raftd.services.scheduler.requests import attach_executor, make_array, submit
from tests.raftd.services.servers import rpc_failure

Code = grpc.StatusCode


async def test_pagination_is_stable_under_concurrent_writes(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader = await leader_without_executor(cluster)
        await submit(leader, make_array("a", count=10))
        follower = await cluster.follower()

        task_ids: list[str] = []
        token = ""
        while True:
            page = await follower.stub.ListTasks(
                pb.ListTasksRequest(page_size=3, page_token=token), timeout=30
            )
            task_ids += [task.task_id for task in page.tasks]
            token = page.next_page_token
            if not token:
                break
            # After the first page, add t11 to t15, and cancel one task that was listed and one that was not.
            if len(task_ids) == 3:
                await submit(leader, make_array("b", count=5))
                await leader.stub.Cancel(pb.CancelRequest(ids=["t2", "t5"]), timeout=30)
        assert task_ids == [f"t{number}" for number in range(1, 16)]


@pytest.mark.parametrize(
    "request_",
    [
        pb.ListTasksRequest(page_token="?"),
        pb.ListTasksRequest(page_token="t" + "9" * 19),
        pb.ListTasksRequest(job_id="t1"),
        pb.ListTasksRequest(name_pattern="*" * 1001),
        pb.ListTasksRequest(states=[99]),  # type: ignore[list-item]  # of a newer version
        pb.ListTasksRequest(states=[0]),  # type: ignore[list-item]  # by its number
    ],
    ids=["token", "huge token", "job", "long pattern", "newer state", "no state"],
)
async def test_invalid_list_request_is_rejected(tmp_path: Path, request_: pb.ListTasksRequest) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        code, trailing = await rpc_failure(leader.stub.ListTasks(request_, timeout=30))
        assert code == Code.INVALID_ARGUMENT
        assert trailing["raftd-error"] == "invalid_request"


async def test_page_size_is_capped(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await leader_without_executor(cluster)
        await submit(leader, make_array("a", service.MAX_PAGE + 5))
        page = await leader.stub.ListTasks(pb.ListTasksRequest(page_size=(1 << 32) - 1), timeout=30)
        assert len(page.tasks) == service.MAX_PAGE
        assert page.next_page_token == f"t{service.MAX_PAGE}"


async def test_page_after_last_task_is_empty(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await leader_without_executor(cluster)
        await submit(leader, make_array("a", count=3))
        page = await leader.stub.ListTasks(pb.ListTasksRequest(page_token="t" + "9" * 18), timeout=30)
        assert list(page.tasks) == []
        assert page.next_page_token == ""


async def test_unmaterialized_task_lookup_points_to_its_job(tmp_path: Path) -> None:
    """Only the first 10,000 tasks of an array (``Settings.array_window``) are created on submission."""
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        [reply] = await submit(leader, make_array("large", count=10_005))
        assert reply.accepted.task_count == 10_005
        code, trailing = await rpc_failure(
            leader.stub.GetTask(pb.GetTaskRequest(task_id="t10005"), timeout=30)
        )
        assert code == Code.NOT_FOUND
        assert trailing["raftd-hint"] == "raftctl job info j1"
        await executor.detach()
