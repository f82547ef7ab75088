"""Tests for submissions to the Scheduler service: replies, limits, and keeping rejected requests out of the log.

Raft, the scheduler and gRPC are real. A cluster rejects task kinds that no executor has offered, so tests attach a fake
executor first. It has one slot by default and never finishes a task. Tasks are numbered t1, t2, ... and job arrays j1,
j2, ... in submission order.

``make_task`` takes a request id and the task's arguments; ``make_array`` takes a request id and a task count.
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Command, SetSettings
from raftd.scheduler.validation.submissions import MAX_REQUEST_ID_CHARS
from raftd.services.scheduler import submissions, validation
from raftd.spec.limits import MAX_PAYLOAD_BYTES
from tests.raftd.node.proposals import make_submit
from tests.raftd.services.members import GrpcCluster, GrpcMember, grpc_cluster
from tests.raftd.services.scheduler.pending import KEEP_PENDING_MS, leader_without_executor
from tests.raftd.services.scheduler.requests import attach_executor, make_array, make_task, submit
from tests.raftd.services.servers import rpc_failure
from tests.support.waiting import eventually

Code = grpc.StatusCode


async def test_batch_replies_match_submission_order(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        _, executor = await attach_executor(cluster)
        follower = await cluster.follower()
        cases = {
            "task": (make_task("a"), "accepted"),
            "no kind": (pb.Submission(), "invalid_request"),
            # In this harness, noop rejects the argument "bad", and no node allows the kind "unheard-of".
            "bad argument": (make_task("b", "bad"), "invalid_arguments"),
            "disallowed kind": (pb.Submission(kind="unheard-of", request_id="c"), "unknown_kind"),
            "duplicate": (make_task("a"), "accepted"),
            "array": (make_array("d", 3, "{}"), "accepted"),
            "priority too low": (make_task("e", priority=-(1 << 31)), "invalid_request"),
            "timeout too long": (make_task("f", run_timeout_ms=(1 << 64) - 1), "invalid_request"),
            "too many retries": (make_task("g", retries=(1 << 32) - 1), "invalid_request"),
            "empty array": (make_task("h", array=pb.Array(first_index=5, last_index=4)), "invalid_request"),
            "huge array": (make_task("i", array=pb.Array(last_index=(1 << 64) - 1)), "invalid_request"),
            "long request id": (make_task("j" * (MAX_REQUEST_ID_CHARS + 1)), "invalid_request"),
            "huge name": (make_task(name="n" * 70_000), "payload_too_large"),
            "huge payload": (make_task(payload=b"p" * (MAX_PAYLOAD_BYTES + 1)), "payload_too_large"),
        }

        replies = await submit(follower, *(submission for submission, _ in cases.values()))

        reply_to = dict(zip(cases, replies, strict=True))
        for label, (_, expected) in cases.items():
            assert (reply_to[label].error.code or "accepted") == expected, label
        assert "--allow unheard-of" in reply_to["disallowed kind"].error.hint
        assert reply_to["duplicate"].accepted.duplicate
        assert reply_to["array"].accepted.task_count == 3
        await executor.detach()


@pytest.mark.parametrize(
    "request_",
    [
        pb.SubmitRequest(),
        pb.SubmitRequest(submissions=[make_task()] * (validation.MAX_SUBMISSIONS + 1)),
        # Duplicates count too, because each reply covers all of its tasks.
        pb.SubmitRequest(submissions=[make_array("same", count=validation.MAX_TASKS // 2)] * 10),
    ],
    ids=["empty", "too many submissions", "too many tasks"],
)
async def test_empty_or_oversized_batch_is_rejected(tmp_path: Path, request_: pb.SubmitRequest) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        code, trailing = await rpc_failure(leader.stub.Submit(request_, timeout=30))
        assert code == Code.INVALID_ARGUMENT
        assert trailing["raftd-error"] == "invalid_request"


async def test_largest_allowed_batch_is_accepted(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        half = validation.MAX_TASKS // 2
        replies = await submit(leader, make_array("a", half, "{}"), make_array("b", half, "{}"))
        assert [reply.accepted.task_count for reply in replies] == [half, half]
        await executor.detach()


async def leader_with_small_queue(cluster: GrpcCluster) -> GrpcMember:
    """Return a leader whose queue holds t1, with the request id "known", and has capacity for two more tasks."""
    leader = await leader_without_executor(cluster)
    await submit(leader, make_task("known", delay_ms=KEEP_PENDING_MS))
    await leader.member.node.propose([SetSettings((("max_queue", 3),))], timeout=10)
    return leader


@pytest.mark.parametrize(
    ("submission", "code"),
    [
        (make_task(payload=b"p" * (MAX_PAYLOAD_BYTES + 1)), "payload_too_large"),
        (make_task(name="n" * 70_000), "payload_too_large"),
        (pb.Submission(kind="unheard-of"), "unknown_kind"),
        (make_task(after=[pb.Dependency(id="t9")]), "task_not_found"),
        (make_array(request_id="", count=3), "queue_full"),
        (make_task("known", "other arguments"), "request_id_conflict"),
    ],
    ids=[
        "huge payload",
        "huge name",
        "disallowed kind",
        "missing dependency",
        "three tasks",
        "reused request id",
    ],
)
async def test_rejected_submission_is_not_logged(
    tmp_path: Path, submission: pb.Submission, code: str
) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await leader_with_small_queue(cluster)
        last_index = leader.member.node.status().last_index

        (reply,) = await submit(leader, submission)

        assert reply.error.code == code
        assert leader.member.node.status().last_index == last_index


async def test_rejected_graph_is_not_logged(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await leader_with_small_queue(cluster)
        last_index = leader.member.node.status().last_index

        graph = pb.Graph(tasks=[pb.GraphTask(submission=make_task())] * 3)
        response = await leader.stub.SubmitGraph(pb.SubmitGraphRequest(graph=graph), timeout=30)

        assert response.reply.error.code == "queue_full"
        assert leader.member.node.status().last_index == last_index


async def test_rejected_retry_of_pending_task_is_not_logged(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await leader_with_small_queue(cluster)
        last_index = leader.member.node.status().last_index

        response = await leader.stub.Retry(pb.RetryRequest(items=[pb.RetryItem(task_id="t1")]))

        assert response.replies[0].error.code == "rejected"
        assert leader.member.node.status().last_index == last_index


async def test_retry_is_deduplicated_against_unapplied_original(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The queue is full, but the log already contains a higher limit and the original request.

    Before the leader rejects a request, it must apply the rest of its log (``catch_up``) and validate the request
    again.
    """
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        node, storage = leader.member.node, leader.member.storage
        await submit(leader, make_task("first", delay_ms=KEEP_PENDING_MS))
        await node.propose([SetSettings((("max_queue", 1),))], timeout=10)

        writes: list[partial[None]] = []
        write = storage.submit
        catch_up = node.catch_up
        catching_up = asyncio.Event()

        def delay(*args: Any, **kwargs: Any) -> None:
            writes.append(partial(write, *args, **kwargs))

        async def observe_catch_up(*, timeout: float) -> None:
            catching_up.set()
            await catch_up(timeout=timeout)

        # Append the original request, but hold back its disk write.
        monkeypatch.setattr(storage, "submit", delay)
        monkeypatch.setattr(node, "catch_up", observe_catch_up)
        last_index = node.status().last_index
        commands: list[Command] = [SetSettings((("max_queue", 9),)), make_submit("again")]
        original = asyncio.create_task(node.propose(commands, timeout=30))
        await eventually(lambda: node.status().last_index > last_index, 10, "the append")

        # Release the write once the retry waits for the node to catch up.
        retry = asyncio.create_task(submit(leader, make_task("again")))
        await asyncio.wait_for(catching_up.wait(), 10)
        monkeypatch.setattr(storage, "submit", write)
        for delayed_write in writes:
            delayed_write()
        (reply,) = await retry
        assert reply.accepted.duplicate, reply
        await original
        await executor.detach()


async def test_finished_rpc_releases_its_concurrency_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a limit of one, a slot leaked by a failed or successful RPC would make the next RPC fail as overloaded."""
    monkeypatch.setattr(submissions, "MAX_CONCURRENT_SUBMITS", 1)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        for number in range(1, 4):
            code, _ = await rpc_failure(leader.stub.Submit(pb.SubmitRequest()))
            assert code is Code.INVALID_ARGUMENT
            (reply,) = await submit(leader, make_task())
            assert reply.accepted.task_id == f"t{number}"
        await executor.detach()
