"""A small request must not cause so much work that members stall or run out of memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from raftd.pb import scheduler_pb2 as pb
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.scheduler.state import commands
from raftd.security.tls import store_name
from raftd.services.scheduler import submissions
from raftd.spec.arrays import ArrayRange
from tests.raftctl.harness.cluster import CLUSTER_ID, ThreadedCluster
from tests.raftd.services.servers import channel_to


@pytest.fixture(scope="module")
def cluster() -> Iterator[ThreadedCluster]:
    with ThreadedCluster(1) as made:
        made.submit(array=ArrayRange(0, 2))
        made.propose(commands.Cancel(None, 1))
        yield made


def call(cluster: ThreadedCluster, method: str, request: object) -> Any:
    """Return an RPC's response, or a stream's first response."""

    async def ask() -> Any:
        node = cluster.nodes["n1"]
        name = store_name(int(node.store_id, 16))
        async with channel_to(node.address, cluster.token, CLUSTER_ID, name) as channel:
            asked = getattr(SchedulerStub(channel), method)(request)
            return await (asked.read() if hasattr(asked, "read") else asked)

    return cluster.run(ask())


def with_values(*values: str, **fields: Any) -> pb.Submission:
    parameters = [pb.Parameter(name=f"p{place}", values=[one]) for place, one in enumerate(values)]
    return pb.Submission(kind="noop", array=pb.Array(parameters=parameters), **fields)


@pytest.mark.parametrize(
    ("submission", "reason"),
    [
        (with_values("x" * 1000, name="{p0}" * 100), "expanded arguments"),
        (with_values("\U0001f600" * 1000, args=["{p0}" * 20]), "expanded arguments"),
        (
            pb.Submission(kind="noop", args=["{}" * 30_000], array=pb.Array(last_index=999)),
            "expanded arguments",
        ),
        (pb.Submission(kind="noop", name="x" * 2_000), "1024 bytes"),
        (pb.Submission(kind="noop", require={"a": "x" * 2_000}), "1024 bytes"),
        (
            pb.Submission(kind="noop", array=pb.Array(parameters=[pb.Parameter(zipped=True)])),
            "0 combinations",
        ),
        (with_values("x" * 1000, inputs=["t1:" + "{p0}" * 1000]), "expanded arguments"),
        (with_values("x" * 100_000), "expanded arguments"),
        (with_values(*[""] * 100), "parameters"),
        (
            pb.Submission(kind="noop", array=pb.Array(parameters=[pb.Parameter(name="p" * 1000)])),
            "parameters",
        ),
        (
            pb.Submission(kind="noop", inputs=["t1:{}" + "*" * 999], array=pb.Array(last_index=9999)),
            "too long",
        ),
        (pb.Submission(kind="noop", inputs=["t1:a"] * 500, array=pb.Array(last_index=9999)), "2000 tasks"),
        (pb.Submission(kind="noop", args=[""] * 20_000, array=pb.Array(last_index=9999)), "500 tasks"),
    ],
    ids=[
        "name",
        "wide characters",
        "index",
        "long name",
        "long label",
        "empty column",
        "input",
        "unused value",
        "many parameters",
        "long parameter",
        "patterns",
        "many inputs",
        "many arguments",
    ],
)
def test_values_cannot_make_a_task_large(
    cluster: ThreadedCluster, submission: pb.Submission, reason: str
) -> None:
    [reply] = call(cluster, "Submit", pb.SubmitRequest(submissions=[submission])).replies
    assert reason in reply.error.message


def test_requests_that_read_many_records_do_not_share_an_entry(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def entries_of(method: str, request: object) -> list[int]:
        ids = [
            reply.accepted.task_id or f"t{reply.accepted.first_task_id}"
            for reply in call(cluster, method, request).replies
        ]
        return [call(cluster, "GetTask", pb.GetTaskRequest(task_id=one)).task.changed_index for one in ids]

    monkeypatch.setattr(submissions, "MAX_TASKS", 5)
    array = pb.Submission(kind="noop", delay_ms=10**9, array=pb.Array(last_index=2))
    job = call(cluster, "Submit", pb.SubmitRequest(submissions=[array])).replies[0].accepted
    call(cluster, "Cancel", pb.CancelRequest(ids=[job.job_id]))
    reader = pb.Submission(kind="noop", inputs=[f"{job.job_id}:a"])
    first, second = entries_of("Submit", pb.SubmitRequest(submissions=[reader, reader]))
    assert first < second


def test_a_purge_that_the_rule_refuses_has_a_typed_error(cluster: ThreadedCluster) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match="cannot purge"):
        call(cluster, "Purge", pb.PurgeRequest(older_than_ms=1, states=[pb.TASK_STATE_RUNNING]))


MANY = 200_000


@pytest.mark.parametrize("method", ["Watch", "Submit", "Run"])
def test_a_very_long_list_is_refused(cluster: ThreadedCluster, method: str) -> None:
    request = {
        "Watch": pb.WatchRequest(task_ids=["t1"] * MANY),
        "Submit": pb.SubmitRequest(submissions=[pb.Submission(kind="noop", args=[""] * MANY)]),
        "Run": iter([pb.RunRequest(wait_for=["t0"] * MANY)]),
    }[method]
    with pytest.raises(grpc.aio.AioRpcError, match=f"{MANY} items"):
        call(cluster, method, request)


def test_commands_on_a_retried_large_array_are_spread_over_entries() -> None:
    with ThreadedCluster(1) as cluster:
        cluster.propose(commands.SetSettings((("array_window", 2),)))
        array = pb.Submission(kind="noop", delay_ms=10**9, array=pb.Array(last_index=5))
        call(cluster, "Submit", pb.SubmitRequest(submissions=[array]))
        for task_id in range(1, 7):
            cluster.propose(commands.Cancel(task_id))
        call(cluster, "Retry", pb.RetryRequest(items=[pb.RetryItem(job_id="j1")]))
        for method, request in (
            ("SetPaused", pb.SetPausedRequest(ids=["j1"], paused=True)),
            ("SetPriority", pb.SetPriorityRequest(ids=["j1"], priority=3)),
            ("Cancel", pb.CancelRequest(ids=["j1"])),
        ):
            assert call(cluster, method, request).replies[0].count == 6
            tasks = call(cluster, "ListTasks", pb.ListTasksRequest()).tasks
            assert list(Counter(task.changed_index for task in tasks).values()) == [2, 2, 2]
        tasks = call(cluster, "ListTasks", pb.ListTasksRequest()).tasks
        assert {(task.priority, task.state) for task in tasks} == {(3, pb.TASK_STATE_CANCELLED)}
