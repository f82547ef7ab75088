"""Tests for the Run stream under load: backpressure, load shedding and batching.

``attach_executor`` gives the leader a fake executor, with one slot by default, and makes the kind "noop" known.
Its tasks run until the test finishes them; ``finish_all`` lets the started ones succeed with the result b"done".
``make_task(request_id, *args)`` builds a submission, which is invalid with the argument "bad". Task ids count from t1.
``RunClient`` opens a stream and records its responses: ``replies()`` to submissions, and ``finished()`` task ids.
A request with a ``correlation_id`` gets exactly one response, in ``submit_responses()``, and no results.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from raftd.errors import IncompatibleVersion
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import Context
from raftd.scheduler.state.replicated import State
from raftd.services.scheduler import run_stream, submissions, validation
from raftd.wire.stream import Stream
from tests.raftd.services.members import grpc_cluster
from tests.raftd.services.scheduler.requests import attach_executor, make_array, make_task
from tests.raftd.services.scheduler.run_client import RunClient, finish_all
from tests.support.waiting import eventually

NO_ERROR = ""


async def test_requests_beyond_in_flight_limit_are_queued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_stream, "MAX_IN_FLIGHT", 8)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        for number in range(24):
            await client.submit(make_task(f"r{number}"))
        await eventually(lambda: len(client.replies()) == 24, 20, "all replies")
        finish_all(executor)
        await eventually(client.finished, 10, "a result")
        client.call.cancel()
        await executor.detach()


async def hits_backpressure(stream: Stream[pb.RunRequest, pb.RunResponse], request: pb.RunRequest) -> bool:
    """Resend a request, up to 40 MB in total. Return whether a write blocked for half a second."""
    for _ in range(40_000_000 // request.ByteSize()):
        writing = asyncio.create_task(stream.write(request))
        done, _ = await asyncio.wait((writing,), timeout=0.5)
        if not done:
            writing.cancel()
            return True
        writing.result()
    return False


async def test_unread_responses_cause_backpressure(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        invalid = make_task("x" * 500_000, "bad")  # the reply repeats the long request id
        request = pb.RunRequest(correlation_id=1, submit=pb.SubmitRequest(submissions=[invalid]))
        assert await hits_backpressure(Stream(leader.stub.Run()), request)
        await executor.detach()


async def test_pending_requests_cause_backpressure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(submissions.SubmissionHandler, "submit", hang)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        large = pb.Submission(request_id="a", kind="noop", payload=bytes(1_000_000))
        request = pb.RunRequest(correlation_id=1, submit=pb.SubmitRequest(submissions=[large]))
        leader = await cluster.leader()
        assert await hits_backpressure(Stream(leader.stub.Run()), request)


async def test_overloaded_leader_sheds_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions, "MAX_CONCURRENT_SUBMITS", 0)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        client = RunClient(await cluster.leader())
        await client.send(
            pb.RunRequest(correlation_id=1, submit=pb.SubmitRequest(submissions=[make_task("a")]))
        )
        await eventually(client.submit_responses, 20, "the response")
        error = client.submit_responses()[0].replies[0].error
        assert error.code == "overloaded"
        assert error.retryable
        assert "retry" in error.hint
        client.call.cancel()


async def test_concurrent_small_requests_are_batched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each request gets its own response, and an invalid one does not affect the others."""
    monkeypatch.setattr(validation, "MAX_TASKS", 10)
    batch_sizes: list[int] = []
    submit_batch = submissions.SubmissionHandler.submit

    async def submit_counted(
        self: submissions.SubmissionHandler, request: pb.SubmitRequest, context: Context, call_count: int = 1
    ) -> pb.SubmitResponse:
        batch_sizes.append(call_count)
        return await submit_batch(self, request, context, call_count)

    monkeypatch.setattr(submissions.SubmissionHandler, "submit", submit_counted)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        clients = [RunClient(leader) for _ in range(20)]
        faulty = RunClient(leader)
        # Wait until all streams are open, so that their requests arrive together.
        await asyncio.gather(*(client.call.initial_metadata() for client in clients))

        async def send(*tasks: pb.Submission) -> dict[int, str]:
            """Send each task from its own client, concurrently. Return the error codes by correlation id."""
            batch_sizes.clear()
            senders = clients[: len(tasks)]
            writes = []
            for number, (client, task) in enumerate(zip(senders, tasks, strict=True), 1):
                client.responses.clear()
                request = pb.RunRequest(correlation_id=number, submit=pb.SubmitRequest(submissions=[task]))
                writes.append(client.send(request))
            await asyncio.gather(*writes)
            await eventually(
                lambda: all(client.submit_responses() for client in senders), 20, "all responses"
            )

            codes = {}
            for client, task in zip(senders, tasks, strict=True):
                [submit_response] = client.submit_responses()
                assert [reply.request_id for reply in submit_response.replies] == [task.request_id]
                codes[submit_response.correlation_id] = submit_response.replies[0].error.code
            return codes

        # Ten requests share fewer than ten batches.
        codes = await send(*(make_task(f"a{number}") for number in range(10)))
        assert set(codes.values()) == {NO_ERROR}
        assert sum(batch_sizes) == 10
        assert len(batch_sizes) < 10

        # Together, these exceed MAX_TASKS, but that limit applies to each request.
        codes = await send(*(make_task(f"b{number}") for number in range(20)))
        assert set(codes.values()) == {NO_ERROR}

        # Invalid submissions fail individually: the array exceeds MAX_TASKS.
        codes = await send(make_task("b"), make_array("c", count=11), make_task("d"), make_task("e", "bad"))
        assert codes == {1: NO_ERROR, 2: "invalid_request", 3: NO_ERROR, 4: "invalid_arguments"}

        # An older leader rejects a whole batch if one submission has an unknown option.
        def reject_named(state: State, batch: Sequence[pb.Submission]) -> int:
            if any(submission.name for submission in batch):
                raise IncompatibleVersion("unknown option")
            return len(batch)

        monkeypatch.setattr(submissions, "count_tasks", reject_named)
        codes = await send(make_task("g"), make_task("h", name="newer"), make_task("i"))
        assert codes == {1: NO_ERROR, 2: "incompatible_version", 3: NO_ERROR}

        # A malformed request closes only its own stream.
        without_id = pb.RunRequest(correlation_id=1, submit=pb.SubmitRequest(submissions=[make_task("")]))
        await faulty.send(without_id)
        assert await send(make_task("f")) == {1: NO_ERROR}
        assert (await faulty.failure())["raftd-error"] == "invalid_request"
        for client in clients:
            client.call.cancel()
        await executor.detach()
