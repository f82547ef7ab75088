"""A client in a task tells the node that the task waits for other tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import grpc
import pytest

from raftctl.client import errors
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Submission
from raftctl.client.sync_client import Client
from tests.raftctl.conftest import with_client
from tests.raftctl.fake_server import Failure, FakeCluster
from tests.support import eventually, wait_until


@pytest.fixture
def own(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeCluster]:
    """A fake cluster. This process has the environment variables of a task that runs on its node n2."""
    with FakeCluster(2, token="attempt-t1-1.1-code") as cluster:
        monkeypatch.setenv("RAFTCTL_ADDRESS", cluster.nodes["n2"].address)
        monkeypatch.setenv("RAFTCTL_TOKEN", cluster.token)
        monkeypatch.setenv("RAFTD_PRIORITY", "5")
        cluster.kinds.add("python")
        yield cluster


def test_a_task_waits_while_it_has_calls(own: FakeCluster) -> None:
    node = own.nodes["n2"]
    with Client(own.endpoints) as client:
        future = client.with_options(priority=2).call(abs, -1)
        wait_until(lambda: node.waiting == 1, 20, "the task waits")
        (task_id,) = own.tasks
        assert own.tasks[task_id].priority == 5 + 1 + 2, "it goes before tasks for which nothing waits"
        own.end(task_id, inline=None)
        assert future.exception(20) is not None
        wait_until(lambda: node.waiting == 0, 20, "the task goes on")


def test_a_task_waits_while_it_watches_a_task(own: FakeCluster) -> None:
    node = own.nodes["n2"]

    async def use(client: AsyncClient) -> None:
        accepted = await client.submit(Submission("noop"))
        waiting = asyncio.create_task(client.wait([accepted.task_id]))
        await eventually(lambda: node.waiting == 1, 20, "the task waits")
        await asyncio.to_thread(own.end, accepted.task_id)
        await waiting
        await eventually(lambda: node.waiting == 0, 20, "the task goes on")

    with_client(own, use)


def test_a_client_that_is_kept_acts_for_the_running_attempt(
    own: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = own.nodes["n2"]
    with Client(own.endpoints) as client:
        client.call(abs, -1)
        wait_until(lambda: node.waiting == 1, 20, "the first attempt waits")
        own.token = "attempt-t2-1.2-code"
        monkeypatch.setenv("RAFTCTL_TOKEN", own.token)
        monkeypatch.setenv("RAFTD_PRIORITY", "8")
        wait_until(
            lambda: (node.calls["DeclareWaiting"], node.waiting) == (2, 1), 20, "the second attempt waits"
        )
        future = client.call(abs, -2)
        task_id = wait_until(lambda: future.task_id, 20, "the call is accepted")
        assert client.task(str(task_id)).priority == 8 + 1


def test_calls_fail_if_too_many_tasks_wait(own: FakeCluster) -> None:
    refusal = Failure("too_many_waiting", "the limit is 64", grpc.StatusCode.FAILED_PRECONDITION)
    own.nodes["n2"].always["DeclareWaiting"] = refusal
    with Client(own.endpoints) as client:
        with pytest.raises(errors.TooManyWaiting, match="64"):
            client.call(abs, -1).result(20)
        accepted = client.submit(Submission("noop"))
        with pytest.raises(errors.TooManyWaiting, match="64"):
            client.wait([accepted.task_id], timeout_s=20)


def test_a_program_outside_of_a_task_does_not_wait(own: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFTCTL_ADDRESS")
    with Client(own.endpoints) as client:
        future = client.call(abs, -1)
        wait_until(lambda: future.task_id is not None, 20, "the call is accepted")
        assert own.tasks[future.task_id or ""].priority == 0
    assert not any(node.calls["DeclareWaiting"] for node in own.nodes.values())
