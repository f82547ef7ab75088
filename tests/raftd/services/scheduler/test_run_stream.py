"""Tests for the Run stream: submissions, results and reconnection.

``attach_executor`` gives the leader a fake executor, with one slot by default, and makes the kind "noop" known.
Its tasks run until the test finishes them; ``finish_all`` lets the started ones succeed with the result b"done".
``make_task(request_id, *args)`` builds a submission, which is invalid with the argument "bad". Task ids count from t1.
``RunClient`` opens a stream and records its responses: ``replies()`` to submissions, and ``finished()`` task ids.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc
import pytest

from raftd.blobs.ref import compute_ref
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Cancel
from raftd.scheduler.state.model import AttemptOutcome
from raftd.services.scheduler import run_stream
from raftd.spec.reasons import Reason
from raftd.spec.records import BlobRef
from tests.raftd.blobs.fakes import FakeSmallBlobs
from tests.raftd.services.members import grpc_cluster
from tests.raftd.services.scheduler.requests import attach_executor, make_array, make_task, submit
from tests.raftd.services.scheduler.run_client import RunClient, finish_all
from tests.support.waiting import eventually


async def test_results_are_sent_to_submitting_stream(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster, slots=3)
        client, other = RunClient(leader), RunClient(leader)
        await client.submit(make_task("a"), make_task("b"))
        await eventually(lambda: len(executor.started) == 2, 10, "two assignments")
        await other.submit(make_task("c"))
        await eventually(lambda: len(executor.started) == 3, 10, "three assignments")

        finish_all(executor)
        await eventually(lambda: len(client.finished()) == 2 and other.finished(), 10, "the results")
        task_ids = {completion.request_id: completion.task_id for completion in client.completions()}
        assert task_ids == {"a": "t1", "b": "t2"}
        for completion in client.completions():
            assert completion.state == pb.TASK_STATE_SUCCEEDED
            assert completion.inline == b"done"
        assert other.finished() == ["t3"]
        client.call.cancel()
        other.call.cancel()
        await executor.detach()


async def test_small_blob_results_are_inlined(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster, slots=3)
        client = RunClient(leader)
        # Too large for the Raft log, so stored as blobs, but small enough to send in a response.
        results = {name: name.encode() * 50_000 for name in "abc"}
        await client.submit(*map(make_task, results))
        await eventually(lambda: len(executor.started) == 3, 10, "the assignments")

        for (token, assignment), result in zip(executor.started.items(), results.values(), strict=True):
            assert token == assignment.token
            executor.finish(assignment, AttemptOutcome.SUCCEEDED, result)
        await eventually(lambda: len(client.finished()) == 3, 10, "the results")
        assert {completion.request_id: completion.inline for completion in client.completions()} == results
        assert all(isinstance(task.result, BlobRef) for task in leader.member.state.tasks.values())

        # An unreadable blob is sent by reference.
        lost = compute_ref(results["a"])
        del cluster.network.small_blobs.blobs[lost.digest]
        late_client = RunClient(leader)
        await late_client.send(pb.RunRequest(wait_for=["t1"]))
        await eventually(late_client.finished, 10, "the result")
        (completion,) = late_client.responses[-1].finished
        assert completion.blob.digest == lost.digest
        client.call.cancel()
        late_client.call.cancel()
        await executor.detach()


async def test_fast_task_produces_single_response(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Acceptance and start are reported only for tasks that take longer than this.
    monkeypatch.setattr(run_stream, "PROGRESS_S", 60)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        await client.submit(make_task("a"))
        await eventually(lambda: executor.started, 10, "the assignment")
        finish_all(executor)
        await eventually(client.finished, 10, "the result")
        assert len(client.responses) == 1
        client.call.cancel()
        await executor.detach()


async def test_slow_tasks_are_reported_as_accepted_and_running(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        await client.submit(make_task("a"), make_task("b"))
        await eventually(lambda: len(client.replies()) == 2, 10, "the acceptances")
        assert [reply.accepted.task_id for reply in client.replies()] == ["t1", "t2"]
        assert client.running() == ["a"]
        client.call.cancel()
        await executor.detach()


async def test_rejected_submission_does_not_affect_others(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        await client.submit(make_task("a"), make_task("b", "bad"), make_task("c"))
        await eventually(lambda: len(client.replies()) == 3, 10, "the replies")
        codes = {reply.request_id: reply.error.code for reply in client.replies()}
        assert codes == {"a": "", "b": "invalid_arguments", "c": ""}
        client.call.cancel()
        await executor.detach()


@pytest.mark.parametrize(
    "request_",
    [
        pb.RunRequest(submit=pb.SubmitRequest(submissions=[make_task()])),
        pb.RunRequest(submit=pb.SubmitRequest(submissions=[make_array("a", count=3)])),
        pb.RunRequest(wait_for=["j1"]),
        pb.RunRequest(wait_for=["t1"]),
    ],
    ids=["no request id", "array", "job id", "array task id"],
)
async def test_unsupported_request_closes_stream(tmp_path: Path, request_: pb.RunRequest) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        await submit(leader, make_array("job", count=2))  # j1, with t1 and t2
        client = RunClient(leader)
        await client.send(request_)
        assert (await client.failure())["raftd-error"] == "invalid_request"
        await executor.detach()


async def test_new_stream_resumes_on_any_node(tmp_path: Path) -> None:
    """A client recovers missed results by task id or by resubmitting."""
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader, executor = await attach_executor(cluster, slots=2)
        client = RunClient(leader)
        await client.submit(make_task("a"), make_task("b"), make_task("c"), make_task("d"))
        await eventually(lambda: len(executor.started) == 2, 10, "two assignments")
        client.call.cancel()
        finish_all(executor)
        await eventually(lambda: len(executor.started) == 4, 10, "the remaining assignments")

        # Now a (t1) and b (t2) have finished, and c (t3) and d (t4) are running. t99 does not exist.
        follower = await cluster.follower()
        resumed = RunClient(follower)
        await resumed.send(pb.RunRequest(wait_for=["t1", "t3", "t99"]))
        await resumed.submit(make_task("b"), make_task("d"))
        await eventually(
            lambda: sorted(resumed.finished()) == ["t1", "t2"], 10, "the results that were missed"
        )
        await eventually(
            lambda: set(resumed.running()) >= {"c", "d"},
            10,
            "the starts that were missed",
        )

        finish_all(executor)
        await eventually(lambda: len(resumed.finished()) == 4, 10, "all results")
        assert [task_id for response in resumed.responses for task_id in response.missing] == ["t99"]
        resumed.call.cancel()
        await executor.detach()


async def test_all_waiting_streams_receive_result(tmp_path: Path) -> None:
    """All clients use the same request id, so they wait for the same task."""
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        clients = [RunClient(leader) for _ in range(3)]
        first, second, closed = clients
        for client in clients:
            await client.submit(make_task("a"))
            await eventually(client.replies, 10, "the acceptance")

        closed.call.cancel()
        await eventually(lambda: executor.started, 10, "the assignment")
        finish_all(executor)
        await eventually(lambda: first.finished() == second.finished() == ["t1"], 10, "both results")
        first.call.cancel()
        second.call.cancel()
        await executor.detach()


async def test_closed_stream_unregisters_its_waiters(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        await client.submit(make_task("a"), make_task("b"))
        await eventually(lambda: leader.member.awaited._waiters, 10, "the waiters to register")
        client.call.cancel()
        await eventually(lambda: not leader.member.awaited._waiters, 10, "the waiters to be removed")

        await executor.detach()


async def test_closed_stream_registers_no_new_waiters(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        stream = run_stream.RunStream(leader.member.awaited, FakeSmallBlobs())
        stream.close()
        stream.wait_for(["late"])  # a request that was being handled when the client left
        assert not leader.member.awaited._waiters


async def test_long_reasons_count_towards_response_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_stream, "RESPONSE_BYTES", 1_000)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        # The delay keeps the tasks pending, so that cancelling finishes them immediately.
        await client.submit(*[pb.Submission(kind="noop", request_id=name, delay_ms=10**8) for name in "abc"])
        await eventually(client.replies, 10, "the replies")

        # Each reason alone fills a response.
        await leader.member.node.propose(
            [Cancel(task_id, reason=Reason("test", text="x" * 1_000)) for task_id in (1, 2, 3)], timeout=10
        )
        await eventually(lambda: len(client.finished()) == 3, 10, "the results")
        assert max(len(response.finished) for response in client.responses) == 1
        client.call.cancel()
        await executor.detach()


async def test_snapshot_restore_closes_streams(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        await client.submit(make_task("a"))
        await eventually(client.replies, 10, "the reply")
        leader.member.awaited.reset()  # as after installing a snapshot, which may skip over results
        assert (await client.failure())["raftd-error"] == "unavailable"
        await executor.detach()


async def test_client_half_close_finishes_stream(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        await client.call.done_writing()
        assert await asyncio.wait_for(client.call.code(), 10) is grpc.StatusCode.OK
        await executor.detach()


async def test_correlated_request_does_not_subscribe_to_results(tmp_path: Path) -> None:
    """A request with a correlation id acts like a Submit RPC: it gets one response, and may contain arrays."""
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        submissions = [make_task("a"), make_array("b", count=3), make_task("c", "bad")]
        await client.send(pb.RunRequest(correlation_id=7, submit=pb.SubmitRequest(submissions=submissions)))
        await eventually(lambda: client.responses, 10, "the response")
        [submit_response] = client.responses[0].responses
        assert submit_response.correlation_id == 7
        task, array, invalid = submit_response.replies
        assert task.accepted.task_id == "t1"
        assert not array.accepted.task_id
        assert array.accepted.task_count == 3
        assert not invalid.accepted.task_id
        assert invalid.error.code == "invalid_arguments"

        finish_all(executor)
        # A further round trip gives an unwanted result time to arrive.
        await client.submit(make_task("d"))
        await eventually(client.replies, 10, "a later reply")
        assert not client.finished()
        client.call.cancel()
        await executor.detach()
