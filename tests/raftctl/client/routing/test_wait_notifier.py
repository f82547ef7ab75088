"""A client inside a task notifies its node while it is blocked on other tasks."""

from __future__ import annotations

import asyncio
import pickle

import grpc
import pytest

from raftctl.client.async_client import AsyncClient
from raftctl.client.submission import Submission
from raftctl.client.sync_client import Client
from raftd import errors
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.support.waiting import eventually, wait_until


def enter_task(cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, priority: int) -> None:
    """Give this process the environment variables of a new task that runs on n1."""
    cluster.submit()
    for name, value in cluster.start(f"t{len(cluster.tasks)}").credentials.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("RAFTD_PRIORITY", str(priority))


@pytest.fixture
def parent_cluster(cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch) -> ThreadedCluster:
    """A cluster in which this process is the task t1."""
    enter_task(cluster, monkeypatch, priority=5)
    return cluster


def waiting_count(cluster: ThreadedCluster) -> int:
    """Return the number of tasks that n1 knows to be blocked."""
    return len(cluster.call(cluster.nodes["n1"].slots.core.waiting))


def test_a_task_waits_while_it_has_calls(parent_cluster: ThreadedCluster) -> None:
    with Client() as client:
        future = client.with_options(priority=2).call(abs, -1)
        wait_until(lambda: waiting_count(parent_cluster) == 1, 20, "the task waits")
        task_id = wait_until(lambda: future.task_id or "", 20, "the call is accepted")
        assert parent_cluster.tasks[task_id].priority == 5 + 1 + 2, (
            "it goes before tasks for which nothing waits"
        )
        parent_cluster.end(task_id, inline=None)
        assert future.exception(20) is not None
        wait_until(lambda: waiting_count(parent_cluster) == 0, 20, "the task goes on")


async def test_a_task_waits_while_it_watches_a_task(parent_cluster: ThreadedCluster) -> None:
    async with AsyncClient() as client:
        accepted = await client.submit(Submission("noop"))
        waiting = asyncio.create_task(client.wait([accepted.task_id]))
        await eventually(lambda: waiting_count(parent_cluster) == 1, 20, "the task waits")
        parent_cluster.end(accepted.task_id)
        await waiting
        await eventually(lambda: waiting_count(parent_cluster) == 0, 20, "the task goes on")


def test_a_client_that_is_kept_acts_for_the_running_attempt(
    parent_cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Client() as client:
        client.call(abs, -1)
        wait_until(lambda: waiting_count(parent_cluster) == 1, 20, "the first attempt waits")
        enter_task(parent_cluster, monkeypatch, priority=8)
        wait_until(
            lambda: (parent_cluster.rpc_count("DeclareWaiting"), waiting_count(parent_cluster)) == (2, 1),
            20,
            "the second attempt waits",
        )
        future = client.call(abs, -2)
        task_id = wait_until(lambda: future.task_id, 20, "the call is accepted")
        assert client.task(str(task_id)).priority == 8 + 1
        assert parent_cluster.rpc_count("Run") == 2, "the stream of the first attempt is not used any more"


def test_the_calls_of_a_function_outlive_its_attempt(
    parent_cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.tasks.context._current", [object()])
    with Client() as client:
        future = client.call(abs, -1)
        task_id = wait_until(lambda: future.task_id or "", 20, "the call is accepted")
        parent_cluster.end("t1")
        wait_until(lambda: parent_cluster.rpc_count("Run") > 1, 20, "the stream has ended with the attempt")
        parent_cluster.end(task_id, inline=pickle.dumps(1))
        enter_task(parent_cluster, monkeypatch, priority=0)
        assert future.result(20) == 1


def test_the_calls_of_a_program_fail_when_its_attempt_has_ended(parent_cluster: ThreadedCluster) -> None:
    with Client() as client:
        future = client.call(abs, -1)
        wait_until(lambda: future.task_id, 20, "the call is accepted")
        parent_cluster.end("t1")
        assert isinstance(future.exception(20), errors.Unauthenticated)


def test_calls_fail_if_too_many_tasks_wait(parent_cluster: ThreadedCluster) -> None:
    refusal = Failure("too_many_waiting", "the limit is 64", grpc.StatusCode.FAILED_PRECONDITION)
    parent_cluster.fail_rpcs("DeclareWaiting", refusal)
    with Client() as client:
        with pytest.raises(errors.TooManyWaiting, match="64"):
            client.call(abs, -1).result(20)
        accepted = client.submit(Submission("noop"))
        with pytest.raises(errors.TooManyWaiting, match="64"):
            client.wait([accepted.task_id], timeout=20)


def test_a_program_outside_of_a_task_does_not_wait(cluster: ThreadedCluster) -> None:
    with Client(cluster.endpoints) as client:
        future = client.call(abs, -1)
        wait_until(lambda: future.task_id is not None, 20, "the call is accepted")
        assert cluster.tasks["t1"].priority == 0
    assert not cluster.rpc_count("DeclareWaiting")
