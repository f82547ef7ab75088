"""The leader batches similar submissions, transparently to clients."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftd.codec.api import decode_submission
from raftd.codec.entries import decode_batch
from raftd.pb import scheduler_pb2 as pb
from raftd.rpc.grpc_status import local_context
from raftd.scheduler.rules.request_ids import request_digest
from raftd.scheduler.state.commands import SetSettings, Submit
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.services.scheduler.submissions import SubmissionHandler
from raftd.spec.file_names import RUNTIME_ENV, RUNTIME_ENV_VARIABLE
from raftd.spec.limits import INLINE_PAYLOAD_BYTES
from tests.raftd.services.members import ServedMember, served_cluster
from tests.raftd.services.scheduler.requests import ready, submit


def delayed_task(request_id: str, *args: str, payload: bytes = b"") -> pb.Submission:
    return pb.Submission(kind="noop", request_id=request_id, args=args, payload=payload, delay_ms=3_600_000)


def logged_request_ids(leader: ServedMember) -> list[list[str]]:
    """Return the request ids of each Submit in the log."""
    entries = [one for one in leader.member.node.last_entries(100) if one.index > 1 and one.data]
    commands = [command for entry in entries for command in decode_batch(entry.data).commands]
    return [
        [one.request_id for one in command.requests] for command in commands if isinstance(command, Submit)
    ]


def outcomes(replies: list[pb.SubmitReply]) -> list[str]:
    return [one.error.code or one.accepted.task_id + " again" * one.accepted.duplicate for one in replies]


async def test_each_merged_submission_has_its_own_answer(tmp_path: Path) -> None:
    large = bytes(INLINE_PAYLOAD_BYTES + 1)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        a, b, c, d = (
            delayed_task("a", "1"),
            delayed_task("b", "2"),
            delayed_task("c", "3", payload=large),
            delayed_task("d", "4"),
        )
        assert outcomes(await submit(leader, a)) == ["t1"]
        huge = delayed_task("huge", "1", payload=bytes(300_000))
        replies = await submit(leader, b, delayed_task("bad", "bad"), a, huge, delayed_task("a", "9"), c, b)
        assert outcomes(replies) == [
            "t2", "invalid_arguments", "t1 again", "payload_too_large", "request_id_conflict", "t3", "t2 again",
        ]  # fmt: skip
        assert outcomes(await submit(leader, c)) == ["t3 again"]
        assert logged_request_ids(leader) == [["a"], ["b", "a", "c", "b"], ["c"]], (
            "nothing that was refused is in the log"
        )
        specs = [task.spec for task in leader.member.state.tasks.values()]
        assert [(one.args, bool(one.payload_ref)) for one in specs] == [
            (("1",), False), (("2",), False), (("3",), True),
        ]  # fmt: skip

        await leader.member.node.propose((SetSettings((("max_queue", 4),)),), timeout=30)
        e, f = delayed_task("e", "5"), delayed_task("f", "6")
        assert outcomes(await submit(leader, d, e, f)) == ["t4", "queue_full", "queue_full"]
        before = logged_request_ids(leader)
        assert outcomes(await submit(leader, e, f)) == ["queue_full", "queue_full"]
        assert logged_request_ids(leader) == before
        await executor.detach()


async def test_a_small_request_does_not_overtake_a_large_one(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        wanted = [delayed_task(f"r{number}", str(number)) for number in range(502)]
        stream = leader.stub.Run()
        for number, part in enumerate((wanted[:500], wanted[500:501], wanted[501:]), 1):
            await stream.write(
                pb.RunRequest(correlation_id=number, submit=pb.SubmitRequest(submissions=part))
            )
        answers: dict[int, pb.SubmitResponse] = {}
        while len(answers) < 3:
            response = await stream.read()
            assert isinstance(response, pb.RunResponse)
            answers |= {answer.correlation_id: answer for answer in response.responses}
        stream.cancel()
        replies = [reply for number in (1, 2, 3) for reply in answers[number].replies]
        assert outcomes(replies) == [f"t{number + 1}" for number in range(502)]
        await executor.detach()


def test_the_digest_does_not_depend_on_the_submission_before() -> None:
    common = {
        "env": {"A": "", RUNTIME_ENV_VARIABLE: "key"},
        "files": {RUNTIME_ENV: "ab" * 32},
        "submitter_id": "p",
    }
    for args, payload in [(("1",), b"x"), ((), b""), (("1", "2"), b"")]:
        message = pb.Submission(kind="shell", args=args, payload=payload, **common)  # type: ignore[arg-type]  # by name
        found = decode_submission(message, 0)
        assert (found.spec.args, found.spec.payload, found.spec.submitter_id) == (args, payload, "p")
        assert found.digest == request_digest(TaskSpec("shell", args, payload, env=(("A", ""),)))
    assert (
        request_digest(TaskSpec("shell", ("1", "2"), env=(("A", ""),))).hex()
        == "61d2675025f706a4d5e5fd38bd60c110"
    )


async def test_a_rule_that_raises_ends_only_the_call_even_if_its_id_is_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def with_a_bug(state: State, kind: str) -> None:
        if kind == "bug":
            raise ZeroDivisionError

    monkeypatch.setattr("raftd.scheduler.rules.submission.validate_kind", with_a_bug)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        submissions, has_arrived = SubmissionHandler(leader.serving), asyncio.Event()
        propose = leader.serving.node.propose

        async def slowly(*args: Any, **options: Any) -> Any:
            has_arrived.set()
            await asyncio.Event().wait()

        vars(leader.serving.node)["propose"] = slowly
        first = asyncio.create_task(
            submissions.submit(pb.SubmitRequest(submissions=[delayed_task("a")]), local_context())
        )
        await has_arrived.wait()
        vars(leader.serving.node)["propose"] = propose
        second = pb.SubmitRequest(submissions=[pb.Submission(kind="bug", request_id="a")])
        with pytest.raises(ZeroDivisionError):
            await submissions.submit(second, local_context())
        first.cancel()
        assert logged_request_ids(leader) == []
        await executor.detach()


async def test_invalid_request_racing_with_a_valid_one_under_the_same_id_is_not_logged(
    tmp_path: Path,
) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        handler, propose = SubmissionHandler(leader.serving), leader.serving.node.propose
        invalid = pb.SubmitRequest(
            submissions=[pb.Submission(kind="noop", request_id="a", retries=2_000_000)]
        )
        replies: list[pb.SubmitReply] = []

        async def let_invalid_request_overtake(*args: Any, **options: Any) -> Any:
            vars(leader.serving.node)["propose"] = propose
            replies.extend((await handler.submit(invalid, local_context())).replies)
            return await propose(*args, **options)

        vars(leader.serving.node)["propose"] = let_invalid_request_overtake
        response = await handler.submit(pb.SubmitRequest(submissions=[delayed_task("a")]), local_context())
        assert outcomes([*replies, *response.replies]) == ["invalid_request", "t1"]
        assert logged_request_ids(leader) == [["a"]]
        assert outcomes(await submit(leader, *invalid.submissions)) == ["invalid_request"]
        await executor.detach()


@pytest.mark.parametrize("position", range(3))
async def test_invalid_submission_does_not_affect_those_merged_with_it(tmp_path: Path, position: int) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        tasks, expected = [delayed_task("a"), delayed_task("b")], ["t1", "t2"]
        tasks.insert(position, delayed_task("x" * 200))
        expected.insert(position, "invalid_request")
        assert outcomes(await submit(leader, *tasks)) == expected
        assert [id_ for ids in logged_request_ids(leader) for id_ in ids] == ["a", "b"]
        await executor.detach()


async def test_payload_of_an_invalid_submission_is_not_stored(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        store = leader.serving.blobs.store
        stored: list[bytes] = []

        async def record(payloads: list[bytes]) -> Any:
            stored.extend(payloads)
            return await store(payloads)

        vars(leader.serving.blobs)["store"] = record
        valid = delayed_task("a", payload=bytes(INLINE_PAYLOAD_BYTES + 1))
        invalid = delayed_task("x" * 200, payload=bytes(INLINE_PAYLOAD_BYTES + 2))
        assert outcomes(await submit(leader, invalid, valid)) == ["invalid_request", "t1"]
        assert stored == [valid.payload]
        await executor.detach()
