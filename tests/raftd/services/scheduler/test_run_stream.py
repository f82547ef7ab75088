"""Tests for the Run stream: submissions, results, backpressure and reconnection."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest
from msgspec.structs import replace

from raftctl.client.async_client import AsyncClient
from raftctl.client.calls import core as call_core
from raftctl.client.calls.futures import Future
from raftctl.client.parts import NO_CALL
from raftctl.client.submission import Submission
from raftctl.discovery.endpoints import Endpoints
from raftd.base.reasons import Reason
from raftd.blobs.ref import compute_ref
from raftd.errors import NodeUnreachable, Overloaded
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import Context
from raftd.scheduler.state.commands import Cancel
from raftd.scheduler.state.model import AttemptOutcome
from raftd.services.scheduler import run_stream, submissions, validation
from raftd.spec.records import BlobRef
from raftd.wire.stream import Stream
from tests.raftd.blobs.fakes import FakeSmallBlobs
from tests.raftd.node.cluster import CLUSTER_ID
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.services.members import GrpcCluster, GrpcMember, grpc_cluster
from tests.raftd.services.scheduler.requests import attach_executor, make_array, make_task, submit
from tests.raftd.services.servers import rpc_failure
from tests.support.certificates import TOKEN, get_signer
from tests.support.waiting import eventually

CERTIFICATES = get_signer(CLUSTER_ID).certificate.decode()


class RunClient:
    """Opens a Run stream and records every response."""

    def __init__(self, node: GrpcMember) -> None:
        self.call = node.stub.Run()
        self.responses: list[pb.RunResponse] = []
        self._stream = Stream(self.call)
        self._reading = asyncio.create_task(rpc_failure(self._read()))

    async def _read(self) -> None:
        while True:
            self.responses.append(await self._stream.read())

    async def send(self, request: pb.RunRequest) -> None:
        await self._stream.write(request)

    async def submit(self, *submissions: pb.Submission) -> None:
        await self.send(pb.RunRequest(submit=pb.SubmitRequest(submissions=submissions)))

    def completions(self) -> list[pb.TaskFinished]:
        return [completion for response in self.responses for completion in response.finished]

    def finished(self) -> list[str]:
        return [completion.task_id for completion in self.completions()]

    def running(self) -> list[str]:
        """Return the request ids of the tasks that were reported as running."""
        return [request_id for response in self.responses for request_id in response.running]

    def replies(self) -> list[pb.SubmitReply]:
        return [reply for response in self.responses for reply in response.replies]

    def submit_responses(self) -> list[pb.SubmitResponse]:
        """Return the responses to numbered requests (``RunRequest.correlation_id``)."""
        return [submit_response for response in self.responses for submit_response in response.responses]

    async def failure(self) -> dict[str, str]:
        """Wait for the RPC to fail and return its trailing metadata."""
        _, trailing = await asyncio.wait_for(self._reading, 20)
        return trailing


def make_endpoints(cluster: GrpcCluster) -> Endpoints:
    addresses = tuple((node.member.name, node.address) for node in cluster.nodes.values())
    return Endpoints(addresses, TOKEN, CERTIFICATES)


def finish_all(executor: FakeExecutor) -> None:
    """Finish every started task."""
    for assignment in executor.started.values():
        executor.finish(assignment, AttemptOutcome.SUCCEEDED, b"done")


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
        await submit(leader, make_array("job", count=2))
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

        stream = run_stream.RunStream(leader.member.awaited, FakeSmallBlobs())
        stream.close()
        stream.wait_for(["late"])  # a request that was being handled when the client left
        assert not leader.member.awaited._waiters
        await executor.detach()


async def test_long_reasons_count_towards_response_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_stream, "RESPONSE_BYTES", 1_000)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        await client.submit(*[pb.Submission(kind="noop", request_id=name, delay_ms=10**8) for name in "abc"])
        await eventually(client.replies, 10, "the replies")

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
        leader.member.awaited.reset()
        assert (await client.failure())["raftd-error"] == "unavailable"
        await executor.detach()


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


async def test_client_half_close_finishes_stream(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        await client.call.done_writing()
        assert await asyncio.wait_for(client.call.code(), 10) is grpc.StatusCode.OK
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


async def test_correlated_request_does_not_subscribe_to_results(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        client = RunClient(leader)
        submissions = [make_task("a"), make_array("b", count=3), make_task("c", "bad")]
        await client.send(pb.RunRequest(correlation_id=7, submit=pb.SubmitRequest(submissions=submissions)))
        await eventually(lambda: client.responses, 10, "the response")
        [submit_response] = client.responses[0].responses
        assert submit_response.correlation_id == 7
        assert [reply.accepted.task_id for reply in submit_response.replies] == ["t1", "", ""]
        assert submit_response.replies[1].accepted.task_count == 3
        assert submit_response.replies[2].error.code == "invalid_arguments"

        finish_all(executor)
        await client.submit(make_task("d"))
        await eventually(client.replies, 10, "a later reply")
        assert not client.finished()
        client.call.cancel()
        await executor.detach()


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
        assert set(codes.values()) == {""}
        assert sum(batch_sizes) == 10
        assert len(batch_sizes) < 10

        # Together, these are more than `MAX_TASKS`.
        codes = await send(*(make_task(f"b{number}") for number in range(20)))
        assert set(codes.values()) == {""}

        # Invalid submissions fail individually.
        codes = await send(make_task("b"), make_array("c", count=11), make_task("d"), make_task("e", "bad"))
        assert codes == {1: "", 2: "invalid_request", 3: "", 4: "invalid_arguments"}

        # A malformed request closes only its own stream.
        without_id = pb.RunRequest(correlation_id=1, submit=pb.SubmitRequest(submissions=[make_task("")]))
        await faulty.send(without_id)
        assert await send(make_task("f")) == {1: ""}
        assert (await faulty.failure())["raftd-error"] == "invalid_request"
        for client in clients:
            client.call.cancel()
        await executor.detach()


async def test_sdk_retries_while_leader_is_overloaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submissions, "MAX_CONCURRENT_SUBMITS", 0)
    monkeypatch.setattr(call_core, "OVERLOAD_BACKOFF_S", 0.1)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        _, executor = await attach_executor(cluster)
        async with AsyncClient(make_endpoints(cluster)) as client:

            async def times_out_as_overloaded() -> bool:
                # On a busy machine, the timeout can expire before the first response.
                with pytest.raises((Overloaded, NodeUnreachable)) as exc_info:
                    await client.submit_many([Submission("noop")], timeout=0.5)
                return isinstance(exc_info.value, Overloaded)

            await eventually(times_out_as_overloaded, 30, "an Overloaded error")

            submitting = asyncio.create_task(client.submit(Submission("noop")))
            await asyncio.sleep(0)
            monkeypatch.setattr(submissions, "MAX_CONCURRENT_SUBMITS", 1)
            # It need not be t1: a retry of the first call may have arrived after the limit was raised.
            assert (await submitting).task_id
        await executor.detach()


async def test_sdk_resubmits_once_after_stream_loss(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        _, executor = await attach_executor(cluster)
        await executor.detach()
        async with AsyncClient(make_endpoints(cluster)) as client:
            assert (await client.submit(Submission("noop"))).task_id == "t1"
            submission = Submission("noop", request_id="again")
            submitting = asyncio.create_task(client.submit(submission))
            await asyncio.sleep(0)
            client._connection.driver._stream.reconnect(NodeUnreachable("the connection was lost"))
            accepted = await submitting
            assert (await client.submit(submission)).task_id == accepted.task_id == "t2"


async def test_sdk_limits_resubmissions_while_queue_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Payloads can be large, so the SDK resends only about as many tasks as the queue last accepted."""
    count = 60
    received = 0
    submit_all = submissions.SubmissionHandler.submit

    async def submit_counted(
        self: submissions.SubmissionHandler, request: pb.SubmitRequest, *args: Any
    ) -> pb.SubmitResponse:
        nonlocal received
        received += len(request.submissions)
        return await submit_all(self, request, *args)

    monkeypatch.setattr(submissions.SubmissionHandler, "submit", submit_counted)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster, slots=2)
        leader.member.state.settings = replace(leader.member.state.settings, max_queue=4)
        async with AsyncClient(make_endpoints(cluster)) as client:
            calls = [
                call_core.Call(Future(client._connection.driver), make_task(), NO_CALL) for _ in range(count)
            ]
            for call in calls:
                client._connection.driver.start(call)

            def all_finished() -> bool:
                finish_all(executor)
                executor.started.clear()
                return all(call.future.done() for call in calls)

            await eventually(all_finished, 60, "all tasks to finish")
        assert received < 4 * count
        await executor.detach()
