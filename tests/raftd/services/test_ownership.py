"""Submitters and attempts can access only their own tasks, both on the leader and through a follower."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any, TypeAlias
from unittest.mock import patch

import grpc
import pytest
from google.protobuf.message import Message

from raftd.base.digests import digest_of
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.scheduler.state import commands
from raftd.security.tls import store_name
from raftd.services.scheduler.submissions import SubmissionHandler
from raftd.spec.arrays import ArrayRange, Parameter
from raftd.spec.records import Backoff
from tests.raftctl.harness.cluster import CLUSTER_ID, ThreadedCluster
from tests.raftd.services.servers import channel_to
from tests.support.logs_rpc import logs_request, read_data, read_error_code

Connect: TypeAlias = Callable[..., Any]
"""Returns a stub with the token of anna or bob (submitters), vera (viewer), olga (operator), or with another token."""

ROLES = {"anna": "submitter", "bob": "submitter", "vera": "viewer", "olga": "operator"}
SECRET = "secret"


@pytest.fixture(params=[1, 2], ids=["leader", "follower"])
def cluster(request: pytest.FixtureRequest) -> Iterator[ThreadedCluster]:
    """Return a cluster whose last member is the leader, and then one whose last member is a follower."""
    with ThreadedCluster(request.param) as made:
        yield made


@asynccontextmanager
async def connections_to(cluster: ThreadedCluster) -> AsyncIterator[Connect]:
    """Yield a function that connects to the last member, or to another node. Close its channels afterwards."""
    tokens = {name: cluster.invite(name, role).token for name, role in ROLES.items()}
    last = f"n{len(cluster.nodes)}"
    channels = []

    def connect(who: str, node: str = last) -> SchedulerStub:
        found = cluster.nodes[node]
        name = store_name(int(found.store_id, 16))
        channels.append(channel_to(found.address, tokens.get(who, who), CLUSTER_ID, name))
        return SchedulerStub(channels[-1])

    try:
        yield connect
    finally:
        await asyncio.gather(*(one.close() for one in channels))


def attempt_token(cluster: ThreadedCluster, task_id: str, on: str = "") -> str:
    return cluster.start(task_id, on).credentials["RAFTCTL_TOKEN"]


async def submit(stub: Any, **fields: Any) -> pb.SubmitReply:
    request = pb.SubmitRequest(submissions=[pb.Submission(kind="noop", **fields)])
    reply: pb.SubmitReply = (await stub.Submit(request)).replies[0]
    return reply


async def submit_graph(stub: Any, **fields: Any) -> pb.SubmitReply:
    graph = pb.Graph(tasks=[pb.GraphTask(submission=pb.Submission(kind="noop", **fields))])
    reply: pb.SubmitReply = (await stub.SubmitGraph(pb.SubmitGraphRequest(graph=graph))).reply
    return reply


async def retry(stub: Any, **fields: Any) -> pb.RetryReply:
    reply: pb.RetryReply = (await stub.Retry(pb.RetryRequest(items=[pb.RetryItem(**fields)]))).replies[0]
    return reply


async def open_run(stub: Any, **fields: Any) -> Any:
    """Submit a task on a Run stream. Return the stream when the task is accepted."""
    stream = stub.Run()
    await stream.write(
        pb.RunRequest(submit=pb.SubmitRequest(submissions=[pb.Submission(kind="noop", **fields)]))
    )
    [reply] = (await stream.read()).replies
    assert (reply.request_id, reply.HasField("accepted")) == (fields["request_id"], True)
    return stream


async def read_task_end(stream: Any) -> pb.TaskFinished:
    while not (finished := (await stream.read()).finished):
        pass
    end: pb.TaskFinished = finished[0]
    return end


async def read_all(stream: AsyncIterator[Any]) -> list[Any]:
    return [one async for one in stream]


async def error_code(call: Awaitable[object]) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    return str(raised.value.trailing_metadata()["raftd-error"])


async def test_the_owner_comes_from_the_token(cluster: ThreadedCluster) -> None:
    async with connections_to(cluster) as connect:
        anna = connect("anna")
        await submit(anna, owner="bob")
        await submit(anna, owner="bob", array=pb.Array(last_index=1))
        await submit_graph(anna, owner="bob")
        await open_run(anna, owner="bob", request_id="run")
        attempt = connect(attempt_token(cluster, "t1"))
        await submit(attempt, owner="bob")
        await anna.Cancel(pb.CancelRequest(ids=["t6"]))
        assert (await retry(connect("olga"), task_id="t6")).result.requeued_count == 1
        await submit(connect("olga"), owner="bob")
        await submit(connect(cluster.token), owner="bob")
        assert [task.owner for task in cluster.tasks.values()] == [*["anna"] * 6, "olga", "bob"]
        assert await attempt.WhoAmI(pb.WhoAmIRequest()) == pb.WhoAmIResponse(role="attempt", owner="anna")

        tasks = [pb.GraphTask(submission=pb.Submission(kind="noop", owner=name)) for name in ("anna", "bob")]
        mixed = pb.SubmitGraphRequest(graph=pb.Graph(tasks=tasks))
        assert (await connect(cluster.token).SubmitGraph(mixed)).reply.error.code == "invalid_request"


async def test_the_tasks_of_others_cannot_be_used(cluster: ThreadedCluster) -> None:
    async with connections_to(cluster) as connect:
        cluster.submit(owner="anna")
        cluster.submit(array=ArrayRange(0, 0), owner="anna")
        cluster.submit(owner="bob")
        cluster.submit()
        cluster.write("t1", b"output")
        cluster.end("t2", files={"model": b"weights"})
        before = cluster.tasks
        for who in ("bob", attempt_token(cluster, "t3"), None):
            if who is None:
                cluster.end("t3")
            stub = connect(who or attempt_token(cluster, "t4"))  # t4 has no owner
            for ids, code in ((["t1", "1", "j1"], "permission_denied"), (["t9"], "task_not_found")):
                replies = [*(await stub.Cancel(pb.CancelRequest(ids=ids))).replies]
                replies += (await stub.SetPriority(pb.SetPriorityRequest(ids=ids, priority=9))).replies
                assert {reply.error.code for reply in replies} == {code}
            submitted: list[pb.RetryReply | pb.SubmitReply] = [
                await retry(stub, task_id="t2"),
                await retry(stub, job_id="j1"),
            ]
            for text in ("t2", "j1:model", "t1:later"):
                submitted += [await submit(stub, inputs=[text]), await submit_graph(stub, inputs=[text])]
            assert {reply.error.code for reply in submitted} == {"permission_denied"}
            for call in (
                stub.Purge(pb.PurgeRequest(ids=["t2"])),
                stub.Purge(pb.PurgeRequest(ids=["j1"])),
                stub.Purge(pb.PurgeRequest(older_than_ms=0)),
                stub.Signal(pb.SignalRequest(task_id="t1", signal="TERM")),
                stub.Stack(pb.StackRequest(task_id="t1")),
                stub.AckOutput(pb.AckOutputRequest(task_id="t1", attempt=1, release=True)),
            ):
                assert await error_code(call) == "permission_denied"
            for request in (logs_request("t1"), logs_request("t1", attempt=1, local_only=True)):
                assert await read_error_code(stub.Logs(request)) == "permission_denied"
            stream = stub.Run()
            await stream.write(pb.RunRequest(wait_for=["t1"]))
            assert await error_code(stream.read()) == "permission_denied"
        assert [cluster.tasks[name] for name in ("t1", "t2")] == [before["t1"], before["t2"]]

        for who in ("anna", "vera", "olga", attempt_token(cluster, "t1")):
            assert await read_data(connect(who).Logs(logs_request("t1"))) == b"output"
        anna = connect("anna")
        assert (await submit(connect("bob"), after=[pb.Dependency(id="t1")])).HasField("accepted")
        assert (await submit(anna, inputs=["j1:model"])).HasField("accepted")
        assert (await retry(anna, job_id="j1")).error.code == "rejected"  # it succeeded
        assert (await anna.Purge(pb.PurgeRequest(ids=["j1"]))).purged_count == 1
        assert [one.count for one in (await anna.Cancel(pb.CancelRequest(ids=["t4", "t1"]))).replies] == [
            0,
            1,
        ]


async def test_output_is_not_found_beside_the_check(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connections_to(cluster) as connect:
        cluster.start_worker("w1")
        cluster.submit(owner="anna")
        cluster.submit(owner="bob")
        cluster.submit(owner="anna")
        cluster.start("t1", "w1")
        cluster.write("t1", b"output")
        monkeypatch.setattr("raftd.services.scheduler.output_reads.handler.FIRST_RESPONSE_S", 30.0)
        at_worker = connect(attempt_token(cluster, "t2", "w1"), "w1")
        for call in (
            read_all(at_worker.Logs(logs_request("t1", attempt=1, local_only=True))),
            at_worker.StopInterpreters(pb.StopInterpretersRequest(submitter_id="p")),
            at_worker.Signal(pb.SignalRequest(task_id="t1", signal="TERM")),
            at_worker.Stack(pb.StackRequest(task_id="t1")),
            at_worker.AckOutput(pb.AckOutputRequest(task_id="t1", attempt=1, release=True)),
        ):
            assert await error_code(call) == "not_leader"
        assert await read_data(connect("anna").Logs(logs_request("t1"))) == b"output"

        cluster.write("t3", b"output")
        cluster.end("t3")
        cluster.propose(commands.Purge((3,)))
        of_deleted = logs_request("t3", attempt=1, local_only=True)
        assert await read_error_code(connect("bob", "n1").Logs(of_deleted)) == "task_not_found"


async def test_an_id_is_refused_before_another_owner_gets_it(cluster: ThreadedCluster) -> None:
    async with connections_to(cluster) as connect:
        anna, bob = connect("anna"), connect("bob")
        for number in range(1, 11):
            name = f"t{number}"
            _, _, taken = await asyncio.gather(
                submit(anna), bob.Cancel(pb.CancelRequest(ids=[name])), submit(bob, inputs=[name])
            )
            assert taken.error.code in ("permission_denied", "task_not_found")
        assert {task.state for task in cluster.tasks.values()} == {pb.TASK_STATE_PENDING}


async def test_each_owner_has_its_own_request_ids_and_programs(cluster: ThreadedCluster) -> None:
    async with connections_to(cluster) as connect:
        same = {"request_id": "x" * 128, "client": "one", "submitter_id": "one.1"}
        streams = [await open_run(connect(name), **same) for name in ("anna", "bob")]
        assert cluster.start("t1").submitter_id != cluster.start("t2").submitter_id
        renewed: list[str] = []
        vars(cluster.nodes["n1"].leadership)["renew_client"] = renewed.append
        await connect("bob").KeepAlive(pb.KeepAliveRequest(client="one"))
        assert renewed == [cluster.spec("t2").client] != [cluster.spec("t1").client]
        for name, stream in zip(("t1", "t2"), streams, strict=True):
            cluster.end(name, inline=name.encode())
            end = await read_task_end(stream)
            assert (end.request_id, end.inline) == (same["request_id"], name.encode())
        again = await submit(connect("bob"), owner="another login", **same)
        assert (again.accepted.task_id, again.accepted.duplicate) == ("t2", True)
        task = (await connect("bob").GetTask(pb.GetTaskRequest(task_id="t2"))).task
        assert (task.request_id, task.client) == (same["request_id"], "one")
        assert (await submit(connect("bob"), request_id="anna\x1f" + "y")).accepted.task_id == "t3"
        assert (await submit(connect("anna"), request_id="y")).accepted.task_id == "t4"


async def all_read_responses(stub: Any, last_index: int) -> list[Message]:
    """Return the responses of all RPCs that read tasks and jobs."""
    return [
        await stub.ListTasks(pb.ListTasksRequest()),
        await stub.ListJobs(pb.ListJobsRequest()),
        await stub.GetJob(pb.GetJobRequest(job_id="j1")),
        await stub.Status(pb.StatusRequest(recent_count=10)),
        *[await stub.GetTask(pb.GetTaskRequest(task_id=f"t{number}")) for number in range(1, 5)],
        *[await stub.Explain(pb.ExplainRequest(task_id=f"t{number}")) for number in range(1, 5)],
        *await read_all(stub.ListAttempts(pb.ListAttemptsRequest())),
        *await read_all(stub.Watch(pb.WatchRequest(from_index=1, to_index=last_index))),
    ]


async def test_others_are_listed_without_their_data(cluster: ThreadedCluster) -> None:
    async with connections_to(cluster) as connect:
        digest = cluster.put_blob(b"input")
        cluster.submit(
            array=ArrayRange(0, 3, parameters=(Parameter("", tuple(f"{SECRET}{n}" for n in range(4))),)),
            owner="anna",
            args=(SECRET, f"blob:{digest}"),
            env=((SECRET, SECRET),),
            files=((SECRET, digest),),
            outputs=(SECRET,),
            client=SECRET,
            backoff=Backoff(1, 2),
        )
        cluster.end("t1", blob=b"result", files={SECRET: b"file"})
        cluster.end("t2", pb.TASK_STATE_FAILED, inline=SECRET.encode(), reason=SECRET, exit_status=3)
        cluster.start("t3")
        cluster.submit(owner="bob")
        secrets = [SECRET, digest, *(digest_of(data) for data in (b"result", b"file"))]

        for who in ("anna", "vera", "olga"):
            text = str(await all_read_responses(connect(who), cluster.index))
            assert all(one in text for one in secrets)
            assert ("redacted" in text) == (who == "anna")
        for who in ("bob", attempt_token(cluster, "t5")):
            answers = await all_read_responses(connect(who), cluster.index)
            assert [one for one in secrets if one[:12] in str(answers)] == []
        *others, own = (await connect("bob").ListTasks(pb.ListTasksRequest())).tasks
        assert [(one.owner, one.title, one.redacted) for one in (others[1], own)] == [
            ("anna", "noop [1]", True),
            ("bob", "noop", False),
        ]
        assert [
            one.task_id for one in (await connect("bob").ListTasks(pb.ListTasksRequest(owner="bob"))).tasks
        ] == ["t5"]
        for who, finds in (("vera", True), ("bob", False)):
            assert bool((await connect(who).ListTasks(pb.ListTasksRequest(search=SECRET[:4]))).tasks) == finds


CHECKED_FIELDS: dict[Any, int] = {
    pb.Job: 24,
    pb.JobRow: 11,
    pb.ExecutingRow: 13,
    pb.StatusResponse: 27,
    pb.ExplainResponse: 11,
    pb.Event: 7,
    pb.ListAttemptsResponse: 12,
}


def test_a_new_field_about_tasks_is_noticed() -> None:
    """New fields of tasks and attempts are hidden by default. These messages are also made from other data.

    If you add a field to one, make sure that it shows a submitter nothing of other owners, and then raise its number.
    """
    assert {message: len(message.DESCRIPTOR.fields) for message in CHECKED_FIELDS} == CHECKED_FIELDS


async def test_a_submission_that_waits_does_not_outlive_its_invitation(cluster: ThreadedCluster) -> None:
    async with connections_to(cluster) as connect:
        # Large calls are checked one after the other, so a caller can make its own calls wait for minutes.
        check, waiting, revoked = SubmissionHandler._check_spec, threading.Event(), threading.Event()

        async def slow_check(*arguments: Any) -> None:
            waiting.set()
            await asyncio.to_thread(revoked.wait, 30)
            await check(*arguments)

        with patch.object(SubmissionHandler, "_check_spec", slow_check):
            submitting = asyncio.create_task(submit(connect("anna")))
            await asyncio.to_thread(waiting.wait, 30)
            cluster.propose(commands.RevokeInvitation("anna"))
            revoked.set()
            assert await error_code(submitting) == "unauthenticated"
        assert not cluster.tasks
