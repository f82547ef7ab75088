"""The Run stream: submissions, results, and what happens when the stream or the leader changes."""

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
from tests.raftd.services.members import ServedMember, served_cluster
from tests.raftd.services.scheduler.requests import make_array, make_task, ready, submit
from tests.raftd.services.servers import rpc_failure
from tests.support.certificates import TOKEN, get_signer
from tests.support.waiting import eventually

CERTIFICATES = get_signer(CLUSTER_ID).certificate.decode()


class Client:
    """Opens a Run stream and records every response."""

    def __init__(self, node: ServedMember) -> None:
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

    def finished(self) -> list[str]:
        return [end.task_id for response in self.responses for end in response.finished]

    def replies(self) -> list[pb.SubmitReply]:
        return [reply for response in self.responses for reply in response.replies]

    def answers(self) -> list[pb.SubmitResponse]:
        """Return the responses to numbered requests (``RunRequest.correlation_id``)."""
        return [answer for response in self.responses for answer in response.responses]

    async def failure(self) -> dict[str, str]:
        """Wait for the RPC to fail and return its trailing metadata."""
        return (await asyncio.wait_for(self._reading, 20))[1]


def finish_all(executor: FakeExecutor) -> None:
    """Finish every started task."""
    for assignment in executor.started.values():
        executor.end(assignment, AttemptOutcome.SUCCEEDED, b"done")


async def test_results_come_on_the_stream_that_submitted_the_tasks(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served, slots=3)
        client, other = Client(leader), Client(leader)
        await client.submit(make_task("a"), make_task("b"))
        await eventually(lambda: len(executor.started) == 2, 10, "two assignments")
        await other.submit(make_task("c"))
        await eventually(lambda: len(executor.started) == 3, 10, "three assignments")
        finish_all(executor)
        await eventually(lambda: len(client.finished()) == 2 and other.finished(), 10, "the results")
        ends = [end for response in client.responses for end in response.finished]
        assert {(end.request_id, end.task_id, end.state, end.inline) for end in ends} == {
            ("a", "t1", pb.TASK_STATE_SUCCEEDED, b"done"),
            ("b", "t2", pb.TASK_STATE_SUCCEEDED, b"done"),
        }
        assert other.finished() == ["t3"]
        client.call.cancel()
        other.call.cancel()
        await executor.detach()


async def test_the_stream_contains_results_that_are_not_in_the_log(tmp_path: Path) -> None:
    """So a client needs no further request for them."""
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served, slots=3)
        client = Client(leader)
        results = {name: name.encode() * 50_000 for name in "abc"}
        await client.submit(*map(make_task, results))
        await eventually(lambda: len(executor.started) == 3, 10, "the assignments")
        for (token, assignment), result in zip(executor.started.items(), results.values(), strict=True):
            assert token == assignment.token
            executor.end(assignment, AttemptOutcome.SUCCEEDED, result)
        await eventually(lambda: len(client.finished()) == 3, 10, "the results")
        ends = [end for response in client.responses for end in response.finished]
        assert {end.request_id: end.inline for end in ends} == results
        assert all(isinstance(task.result, BlobRef) for task in leader.member.state.tasks.values())

        lost = compute_ref(results["a"])
        del served.cluster.wire.small_blobs.blobs[lost.digest]
        again = Client(leader)
        await again.send(pb.RunRequest(wait_for=["t1"]))
        await eventually(again.finished, 10, "the result")
        (end,) = again.responses[-1].finished
        assert end.blob.digest == lost.digest, "if no node can read it now, the client gets the reference"
        for one in (client, again):
            one.call.cancel()
        await executor.detach()


async def test_a_task_that_ends_at_once_makes_one_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_stream, "PROGRESS_S", 60)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        client = Client(leader)
        await client.submit(make_task("a"))
        await eventually(lambda: executor.started, 10, "the assignment")
        finish_all(executor)
        await eventually(client.finished, 10, "the result")
        assert len(client.responses) == 1
        client.call.cancel()
        await executor.detach()


async def test_tasks_that_take_longer_are_reported_as_accepted_and_running(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        client = Client(leader)
        await client.submit(make_task("a"), make_task("b"))
        await eventually(lambda: len(client.replies()) == 2, 10, "the acceptances")
        assert [reply.accepted.task_id for reply in client.replies()] == ["t1", "t2"]
        assert [one for response in client.responses for one in response.running] == ["a"]
        client.call.cancel()
        await executor.detach()


async def test_a_refused_task_does_not_affect_the_others(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        client = Client(leader)
        await client.submit(make_task("a"), make_task("b", "bad"), make_task("c"))
        await eventually(lambda: len(client.replies()) == 3, 10, "the replies")
        refused = {reply.request_id: reply.error.code for reply in client.replies()}
        assert refused == {"a": "", "b": "invalid_arguments", "c": ""}
        client.call.cancel()
        await executor.detach()


@pytest.mark.parametrize(
    "request_",
    [
        pb.RunRequest(submit=pb.SubmitRequest(submissions=[make_task()])),
        pb.RunRequest(submit=pb.SubmitRequest(submissions=[make_array("a", 3)])),
        pb.RunRequest(wait_for=["j1"]),
        pb.RunRequest(wait_for=["t1"]),
    ],
    ids=["no request id", "array", "a job", "a task of a job"],
)
async def test_a_request_that_run_cannot_serve_ends_the_stream(
    tmp_path: Path, request_: pb.RunRequest
) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await submit(leader, make_array("job", 2))
        client = Client(leader)
        await client.send(request_)
        assert (await client.failure())["raftd-error"] == "invalid_request"
        await executor.detach()


async def test_another_stream_continues_on_any_node(tmp_path: Path) -> None:
    """A client that missed the end of a task gets the result later, by the task's id or by submitting it again."""
    async with served_cluster(tmp_path, 3) as served:
        leader, executor = await ready(served, slots=2)
        client = Client(leader)
        await client.submit(make_task("a"), make_task("b"), make_task("c"), make_task("d"))
        await eventually(lambda: len(executor.started) == 2, 10, "two assignments")
        client.call.cancel()
        finish_all(executor)
        await eventually(lambda: len(executor.started) == 4, 10, "the others")
        follower = await served.follower()
        again = Client(follower)
        await again.send(pb.RunRequest(wait_for=["t1", "t3", "t99"]))
        await again.submit(make_task("b"), make_task("d"))
        await eventually(lambda: sorted(again.finished()) == ["t1", "t2"], 10, "the results that were missed")
        await eventually(
            lambda: {name for response in again.responses for name in response.running} >= {"c", "d"},
            10,
            "the starts that were missed",
        )
        finish_all(executor)
        await eventually(lambda: len(again.finished()) == 4, 10, "all results")
        assert [one for response in again.responses for one in response.missing] == ["t99"]
        again.call.cancel()
        await executor.detach()


async def test_every_stream_that_waits_for_a_task_gets_its_result(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        first, second, closed = clients = [Client(leader) for _ in range(3)]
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


async def test_closed_streams_leave_nothing_behind(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        client = Client(leader)
        await client.submit(make_task("a"), make_task("b"))
        await eventually(lambda: leader.member.awaited._waiters, 10, "it waits")
        client.call.cancel()
        await eventually(lambda: not leader.member.awaited._waiters, 10, "it waits no more")

        stream = run_stream.RunStream(leader.member.awaited, FakeSmallBlobs())
        stream.close()
        stream.wait_for(["late"])  # a request that was being handled when the client left
        assert not leader.member.awaited._waiters
        await executor.detach()


async def test_long_reasons_count_towards_the_size_of_a_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_stream, "RESPONSE_BYTES", 1_000)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        client = Client(leader)
        await client.submit(*[pb.Submission(kind="noop", request_id=name, delay_ms=10**8) for name in "abc"])
        await eventually(client.replies, 10, "they are accepted")
        await leader.member.node.propose(
            [Cancel(one, reason=Reason("test", text="x" * 1_000)) for one in (1, 2, 3)], timeout=10
        )
        await eventually(lambda: len(client.finished()) == 3, 10, "their ends")
        assert max(len(response.finished) for response in client.responses) == 1
        client.call.cancel()
        await executor.detach()


async def test_a_snapshot_ends_the_streams(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        client = Client(leader)
        await client.submit(make_task("a"))
        await eventually(client.replies, 10, "it is accepted")
        leader.member.awaited.reset()
        assert (await client.failure())["raftd-error"] == "unavailable"
        await executor.detach()


async def test_all_requests_are_handled_although_they_must_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_stream, "MAX_IN_FLIGHT", 8)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        client = Client(leader)
        for number in range(24):
            await client.submit(make_task(f"r{number}"))
        await eventually(lambda: len(client.replies()) == 24, 20, "all replies")
        finish_all(executor)
        await eventually(client.finished, 10, "a result")
        client.call.cancel()
        await executor.detach()


async def test_a_stream_ends_when_the_client_closes_its_side(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        client = Client(leader)
        await client.call.done_writing()
        assert await asyncio.wait_for(client.call.code(), 10) is grpc.StatusCode.OK
        await executor.detach()


async def hits_backpressure(stream: Stream[pb.RunRequest, pb.RunResponse], request: pb.RunRequest) -> bool:
    """Resend a request, up to 40 MB in total. Return whether a write blocked for half a second."""
    for _ in range(40_000_000 // request.ByteSize()):
        writing = asyncio.create_task(stream.write(request))
        if not (await asyncio.wait((writing,), timeout=0.5))[0]:
            writing.cancel()
            return True
        writing.result()
    return False


async def test_a_client_that_reads_no_responses_is_held_back(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        refused = make_task("x" * 500_000, "bad")  # the reply repeats the long request id
        request = pb.RunRequest(correlation_id=1, submit=pb.SubmitRequest(submissions=[refused]))
        assert await hits_backpressure(Stream(leader.stub.Run()), request)
        await executor.detach()


async def test_a_client_is_held_back_while_its_requests_are_not_answered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never_answer(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(submissions.SubmissionHandler, "submit", never_answer)
    async with served_cluster(tmp_path, 1) as served:
        large = pb.Submission(request_id="a", kind="noop", payload=bytes(1_000_000))
        request = pb.RunRequest(correlation_id=1, submit=pb.SubmitRequest(submissions=[large]))
        assert await hits_backpressure(Stream((await served.leader()).stub.Run()), request)


async def test_a_request_with_a_number_is_only_answered(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        client = Client(leader)
        submissions = [make_task("a"), make_array("b", 3), make_task("c", "bad")]
        await client.send(pb.RunRequest(correlation_id=7, submit=pb.SubmitRequest(submissions=submissions)))
        await eventually(lambda: client.responses, 10, "the answer")
        [answer] = client.responses[0].responses
        assert answer.correlation_id == 7
        assert [reply.accepted.task_id for reply in answer.replies] == ["t1", "", ""]
        assert answer.replies[1].accepted.task_count == 3
        assert answer.replies[2].error.code == "invalid_arguments"
        finish_all(executor)
        await client.submit(make_task("d"))
        await eventually(client.replies, 10, "a later reply")
        assert not client.finished()
        client.call.cancel()
        await executor.detach()


async def test_an_overloaded_leader_refuses_further_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submissions, "MAX_CONCURRENT_SUBMITS", 0)
    async with served_cluster(tmp_path, 1) as served:
        client = Client(await served.leader())
        await client.send(
            pb.RunRequest(correlation_id=1, submit=pb.SubmitRequest(submissions=[make_task("a")]))
        )
        await eventually(client.answers, 20, "the answer")
        refusal = client.answers()[0].replies[0].error
        assert (refusal.code, refusal.retryable) == ("overloaded", True)
        assert "retry" in refusal.hint
        client.call.cancel()


async def test_small_requests_that_arrive_together_are_submitted_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each request gets its own answer. A fault in one of them has no effect on the others."""
    monkeypatch.setattr(validation, "MAX_TASKS", 10)
    counts: list[int] = []
    submit_batch = submissions.SubmissionHandler.submit

    async def submit_counted(
        self: submissions.SubmissionHandler, request: pb.SubmitRequest, context: Context, call_count: int = 1
    ) -> pb.SubmitResponse:
        counts.append(call_count)
        return await submit_batch(self, request, context, call_count)

    monkeypatch.setattr(submissions.SubmissionHandler, "submit", submit_counted)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        clients, faulty = [Client(leader) for _ in range(20)], Client(leader)
        await asyncio.gather(*(client.call.initial_metadata() for client in clients))

        async def send(*tasks: pb.Submission) -> dict[int, str]:
            """Let a client send each task; return the code of each refusal by the number of the request."""
            counts.clear()
            used = dict(enumerate(zip(clients, tasks, strict=False), 1))
            for client in clients:
                client.responses.clear()
            await asyncio.gather(
                *(
                    client.send(
                        pb.RunRequest(correlation_id=number, submit=pb.SubmitRequest(submissions=[task]))
                    )
                    for number, (client, task) in used.items()
                )
            )
            await eventually(lambda: all(client.answers() for client, _ in used.values()), 20, "all answers")
            refusals = {}
            for client, task in used.values():
                [answer] = client.answers()
                assert [reply.request_id for reply in answer.replies] == [task.request_id]
                refusals[answer.correlation_id] = answer.replies[0].error.code
            return refusals

        assert set((await send(*(make_task(f"a{number}") for number in range(10)))).values()) == {""}
        assert sum(counts) == 10
        assert len(counts) < 10
        # Together, these are more than `MAX_TASKS`.
        assert set((await send(*(make_task(f"b{number}") for number in range(20)))).values()) == {""}
        answers = await send(make_task("b"), make_array("c", 11), make_task("d"), make_task("e", "bad"))
        assert answers == {1: "", 2: "invalid_request", 3: "", 4: "invalid_arguments"}

        without_id = pb.RunRequest(correlation_id=1, submit=pb.SubmitRequest(submissions=[make_task("")]))
        await faulty.send(without_id)
        assert await send(make_task("f")) == {1: ""}
        assert (await faulty.failure())["raftd-error"] == "invalid_request"
        for client in clients:
            client.call.cancel()
        await executor.detach()


async def test_the_sdk_tries_again_while_the_leader_is_overloaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submissions, "MAX_CONCURRENT_SUBMITS", 0)
    monkeypatch.setattr(call_core, "OVERLOAD_BACKOFF_S", 0.1)
    async with served_cluster(tmp_path, 1) as served:
        _, executor = await ready(served)
        endpoints = Endpoints(
            tuple((one.member.name, one.address) for one in served.served.values()),
            TOKEN,
            CERTIFICATES,
        )
        async with AsyncClient(endpoints) as client:
            with pytest.raises(Overloaded):
                await client.submit_many([Submission("noop")], timeout=0.5)
            submitting = asyncio.create_task(client.submit(Submission("noop")))
            await asyncio.sleep(0)
            monkeypatch.setattr(submissions, "MAX_CONCURRENT_SUBMITS", 1)
            # It need not be t1: a try of the first call may have arrived after the limit was raised.
            assert (await submitting).task_id
        await executor.detach()


async def test_the_sdk_survives_the_end_of_its_stream(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        _, executor = await ready(served)
        await executor.detach()
        endpoints = Endpoints(
            tuple((one.member.name, one.address) for one in served.served.values()),
            TOKEN,
            CERTIFICATES,
        )
        async with AsyncClient(endpoints) as client:
            assert (await client.submit(Submission("noop"))).task_id == "t1"
            again = Submission("noop", request_id="again")
            asking = asyncio.create_task(client.submit(again))
            await asyncio.sleep(0)
            client._connection.driver._stream.reconnect(NodeUnreachable("the connection was lost"))
            accepted = await asking
            assert (await client.submit(again)).task_id == accepted.task_id == "t2"


async def test_the_sdk_sends_few_tasks_again_while_the_queue_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their inputs can be large. So it sends about as many tasks as the queue had room for before."""
    count, received = 60, 0
    submit_all = submissions.SubmissionHandler.submit

    async def submit_counted(
        self: submissions.SubmissionHandler, request: pb.SubmitRequest, *others: Any
    ) -> pb.SubmitResponse:
        nonlocal received
        received += len(request.submissions)
        return await submit_all(self, request, *others)

    monkeypatch.setattr(submissions.SubmissionHandler, "submit", submit_counted)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served, slots=2)
        leader.member.state.settings = replace(leader.member.state.settings, max_queue=4)
        endpoints = Endpoints(((leader.member.name, leader.address),), TOKEN, CERTIFICATES)
        async with AsyncClient(endpoints) as client:
            calls = [
                call_core.Call(Future(client._connection.driver), make_task(), NO_CALL) for _ in range(count)
            ]
            for call in calls:
                client._connection.driver.start(call)

            def all_ended() -> bool:
                finish_all(executor)
                executor.started.clear()
                return all(call.future.done() for call in calls)

            await eventually(all_ended, 60, "the ends of all tasks")
        assert received < 4 * count
        await executor.detach()
