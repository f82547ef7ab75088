"""Tests for the Scheduler service: correct responses, coded errors and bounded response sizes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd.codec.api import encode_event
from raftd.errors import NotLeader
from raftd.node.change_feed import Change, Page
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Command, SetSettings
from raftd.scheduler.state.replies import Reply, TaskChanged
from raftd.scheduler.state.task_text import MAX_TITLE_CHARS
from raftd.scheduler.state.wall_clock import WallClock
from raftd.services.scheduler import service, submissions, validation
from raftd.services.scheduler import watch as watchers
from raftd.services.scheduler.watch import WATCH_BYTES
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import make_submit
from tests.raftd.services.members import served_cluster
from tests.raftd.services.scheduler.requests import STALE, make_array, make_task, ready, submit
from tests.raftd.services.servers import rpc_failure
from tests.support.waiting import eventually

Code = grpc.StatusCode


# --- status -------------------------------------------------------------------------------------------------------


async def test_a_removed_node_is_shown_as_removed_until_its_lease_ends(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader, executor = await ready(served)
        gone = (await served.follower()).member
        other = FakeExecutor(gone.name, gone.store_id).attach(leader.member)
        await eventually(lambda: other.renewals, 10, "a renewal")

        async def role() -> str:
            answer = await leader.stub.Status(pb.StatusRequest(), timeout=30)
            return next(row.role for row in answer.nodes if row.name == gone.name)

        assert await role() == "voter"
        await leader.member.membership.remove(gone.name, timeout=10)
        assert await role() == "removed"
        await other.detach()
        await executor.detach()


# --- writes -------------------------------------------------------------------------------------------------------


async def test_each_submission_of_a_batch_has_its_answer_at_the_same_position(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        _, executor = await ready(served)
        follower = await served.follower()
        replies = await submit(
            follower,
            make_task("a"),
            pb.Submission(),
            make_task("b", "bad"),
            pb.Submission(kind="unheard-of", request_id="c"),
            make_task("a"),
            make_array("d", 3, "{}"),
            make_task("e", priority=-(1 << 31)),
            make_task("f", run_timeout_ms=(1 << 64) - 1),
            make_task("g", retries=(1 << 32) - 1),
            make_task("h", array=pb.Array(first_index=5, last_index=4)),
            make_task("i", array=pb.Array(first_index=0, last_index=(1 << 64) - 1)),
            make_task("j" * 129),
            make_task(name="n" * 70_000),
            make_task(payload=b"p" * 300_000),
        )
        answers = [reply.error.code or "accepted" for reply in replies]
        assert answers == [
            "accepted", "invalid_request", "invalid_arguments", "unknown_kind", "accepted", "accepted",
            "invalid_request", "invalid_request", "invalid_request", "invalid_request", "invalid_request",
            "invalid_request", "payload_too_large", "payload_too_large",
        ]  # fmt: skip
        assert "--allow unheard-of" in replies[3].error.hint
        assert replies[4].accepted.duplicate
        assert replies[5].accepted.task_count == 3
        await executor.detach()


@pytest.mark.parametrize(
    "request_",
    [
        pb.SubmitRequest(),
        pb.SubmitRequest(submissions=[make_task()] * (validation.MAX_SUBMISSIONS + 1)),
        # Known request ids are answered with all their tasks: ten answers with 10 000 tasks each would need too much
        # memory.
        pb.SubmitRequest(submissions=[make_array("same", 10_000)] * 10),
    ],
    ids=["nothing", "submissions", "tasks"],
)
async def test_the_size_of_a_batch_is_limited(tmp_path: Path, request_: pb.SubmitRequest) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader = await served.leader()
        code, trailing = await rpc_failure(leader.stub.Submit(request_, timeout=30))
        assert (code, trailing["raftd-error"]) == (Code.INVALID_ARGUMENT, "invalid_request")


async def test_the_largest_allowed_batch_is_accepted(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        replies = await submit(leader, *(make_array(f"r{n}", 10_000, "{}") for n in range(2)))
        assert [reply.accepted.task_count for reply in replies] == [10_000, 10_000]
        await executor.detach()


async def test_a_task_without_a_record_is_said_to_be_pending(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        [reply] = await submit(leader, make_array("large", 10_005))
        assert reply.accepted.task_count == 10_005
        code, trailing = await rpc_failure(
            leader.stub.GetTask(pb.GetTaskRequest(task_id="t10005"), timeout=30)
        )
        assert (code, trailing["raftd-hint"]) == (Code.NOT_FOUND, "raftctl job info j1")
        await executor.detach()


@pytest.mark.parametrize(
    "ids", [[], ["x1"], ["t"], ["j"], ["t-1"], ["t1", ""], ["t" + "9" * 30], ["t1"] * 10_001]
)
async def test_invalid_ids_cancel_nothing(tmp_path: Path, ids: list[str]) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await submit(leader, make_task("a"))
        code, trailing = await rpc_failure(leader.stub.Cancel(pb.CancelRequest(ids=ids), timeout=30))
        assert (code, trailing["raftd-error"]) == (Code.INVALID_ARGUMENT, "invalid_request")
        assert leader.member.state.tasks[1].reason is None
        await executor.detach()


@pytest.mark.parametrize(
    ("submission", "code"),
    [
        (make_task(payload=b"p" * 300_000), "payload_too_large"),
        (make_task(name="n" * 70_000), "payload_too_large"),
        (pb.Submission(kind="unheard-of"), "unknown_kind"),
        (make_task(after=[pb.Dependency(id="t9")]), "task_not_found"),
        (make_array("", 3), "queue_full"),
        (make_task("known", "other arguments"), "request_id_conflict"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_a_refused_submission_is_not_written_to_the_log(
    tmp_path: Path, submission: pb.Submission, code: str
) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await submit(leader, make_task("known", delay_ms=3_600_000))
        await leader.member.node.propose([SetSettings((("max_queue", 3),))], timeout=10)
        last_index = leader.member.node.status().last_index
        (reply,) = await submit(leader, submission)
        graph = pb.Graph(tasks=[pb.GraphTask(submission=make_task())] * 3)
        refused_graph = await leader.stub.SubmitGraph(pb.SubmitGraphRequest(graph=graph), timeout=30)
        refused_retry = await leader.stub.Retry(pb.RetryRequest(items=[pb.RetryItem(task_id="t1")]))
        assert reply.error.code == code
        assert refused_graph.reply.error.code == "queue_full"
        assert refused_retry.replies[0].error.code == "rejected"
        assert leader.member.node.status().last_index == last_index
        await executor.detach()


async def test_a_repeated_submission_is_not_refused_while_the_first_copy_is_on_its_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The queue is full, but the log already contains a higher limit and the first copy of the request."""
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        node, storage = leader.member.node, leader.member.storage
        await submit(leader, make_task("first", delay_ms=3_600_000))
        await node.propose([SetSettings((("max_queue", 1),))], timeout=10)
        writes: list[partial[None]] = []
        write, catch_up = storage.submit, node.catch_up
        checked = asyncio.Event()

        def delay(*args: Any, **options: Any) -> None:
            writes.append(partial(write, *args, **options))

        async def note_check(*, timeout: float) -> None:
            checked.set()
            await catch_up(timeout=timeout)

        monkeypatch.setattr(storage, "submit", delay)
        monkeypatch.setattr(node, "catch_up", note_check)
        last_index = node.status().last_index
        log: list[Command] = [SetSettings((("max_queue", 9),)), make_submit("again")]
        proposed = asyncio.create_task(node.propose(log, timeout=30))
        await eventually(lambda: node.status().last_index > last_index, 10, "the first copy")
        repeated = asyncio.create_task(submit(leader, make_task("again")))
        await asyncio.wait_for(checked.wait(), 10)
        monkeypatch.setattr(storage, "submit", write)
        for one in writes:
            one()
        (reply,) = await repeated
        assert reply.accepted.duplicate, reply
        await proposed
        await executor.detach()


async def test_a_call_that_has_ended_makes_room_for_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submissions, "MAX_CONCURRENT_SUBMITS", 1)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        for number in range(1, 4):
            code, _ = await rpc_failure(leader.stub.Submit(pb.SubmitRequest()))
            assert code is Code.INVALID_ARGUMENT
            (reply,) = await submit(leader, make_task())
            assert reply.accepted.task_id == f"t{number}"
        await executor.detach()


async def test_cancel_answers_each_id(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader, executor = await ready(served)
        await executor.detach()
        await submit(leader, make_task("a"), make_array("b", 3))
        follower = await served.follower()
        answer = await follower.stub.Cancel(pb.CancelRequest(ids=["t1", "j1", "t999", "t1"]), timeout=30)
        assert [reply.error.code for reply in answer.replies] == ["", "", "task_not_found", ""]
        assert answer.replies[1].count == 3


async def test_each_job_is_cancelled_in_its_own_entry(tmp_path: Path) -> None:
    """A node does nothing else while it applies an entry, and a job can have thousands of tasks."""
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await executor.detach()
        await submit(leader, make_task("a"), make_task("b"), make_array("c", 2), make_array("d", 2))
        ids = ["j1", "t1", "j2", "t2"]
        answer = await leader.stub.Cancel(pb.CancelRequest(ids=ids), timeout=30)
        assert [(reply.id, reply.count) for reply in answer.replies] == [
            ("j1", 2),
            ("t1", 1),
            ("j2", 2),
            ("t2", 1),
        ]
        indexes = [leader.member.state.tasks[task_id].changed_index for task_id in range(1, 7)]
        assert indexes[0] == indexes[1] < indexes[2] == indexes[3] < indexes[4] == indexes[5]


async def test_no_task_starts_between_the_entries_of_a_cancellation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        released = make_task(
            "b", array=pb.Array(), after=[pb.Dependency(id="t1", condition=pb.DEPENDENCY_CONDITION_ANY)]
        )
        await submit(leader, make_task("a", delay_ms=3_600_000))
        await submit(leader, released)
        propose = leader.member.node.propose

        async def propose_slowly(commands: Sequence[Command], **options: Any) -> tuple[Reply, ...]:
            replies = await propose(commands, **options)
            for _ in range(3):  # the leader has time to plan
                await propose([SetSettings((("max_queue", 9),))], timeout=10)
            return replies

        monkeypatch.setattr(leader.member.node, "propose", propose_slowly)
        await leader.stub.Cancel(pb.CancelRequest(ids=["t1", "j1"]), timeout=30)
        assert not leader.member.state.tasks[2].attempts
        await submit(leader, make_task("c"))
        await eventually(lambda: leader.member.state.tasks[3].attempts, 10, "tasks start again")
        await executor.detach()


async def test_a_change_that_is_made_in_part_is_not_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader loses its leadership after the first of two entries."""
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await submit(leader, make_task(delay_ms=3_600_000), make_array("", 2))
        propose = leader.member.node.propose
        proposed: list[Sequence[Command]] = []

        async def propose_once(commands: Sequence[Command], **options: Any) -> tuple[Reply, ...]:
            proposed.append(commands)
            if len(proposed) > 1:
                raise NotLeader("another node leads")
            return await propose(commands, **options)

        monkeypatch.setattr(leader.member.node, "propose", propose_once)
        request = pb.SetPriorityRequest(ids=["j1", "t1"], priority=5)
        _, trailing = await rpc_failure(leader.stub.SetPriority(request, timeout=30))
        assert trailing["raftd-error"] == "outcome_unknown"
        assert len(proposed) == 2
        await executor.detach()


async def test_a_follower_changes_priorities_and_answers_each_id(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader, executor = await ready(served)
        await executor.detach()
        await submit(leader, make_task("a"), make_task("b"), make_array("c", 3))
        await leader.stub.Cancel(pb.CancelRequest(ids=["t2"]), timeout=30)
        request = pb.SetPriorityRequest(ids=["j1", "t2", "t1", "t99"], priority=-3)
        answer = await (await served.follower()).stub.SetPriority(request, timeout=30)
        assert [reply.id for reply in answer.replies] == list(request.ids)
        assert [reply.count for reply in answer.replies] == [3, 0, 1, 0]
        assert [reply.error.code for reply in answer.replies] == ["", "rejected", "", "task_not_found"]
        page = await leader.stub.ListTasks(pb.ListTasksRequest(), timeout=30)
        assert [task.priority for task in page.tasks] == [-3, 0, -3, -3, -3]


# --- reads --------------------------------------------------------------------------------------------------------


async def test_pages_stay_in_order_while_the_record_changes(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader, executor = await ready(served)
        await executor.detach()
        await submit(leader, make_array("a", 10))
        follower = await served.follower()
        seen: list[str] = []
        token = ""
        while True:
            page = await follower.stub.ListTasks(
                pb.ListTasksRequest(page_size=3, page_token=token), timeout=30
            )
            seen += [task.task_id for task in page.tasks]
            token = page.next_page_token
            if not token:
                break
            if len(seen) == 3:
                await submit(leader, make_array("b", 5))
                await leader.stub.Cancel(pb.CancelRequest(ids=["t2", "t5"]), timeout=30)
        assert seen == [f"t{number}" for number in range(1, 16)], "each task occurs once"


@pytest.mark.parametrize(
    "request_",
    [
        pb.ListTasksRequest(page_token="?"),
        pb.ListTasksRequest(page_token="t" + "9" * 19),
        pb.ListTasksRequest(job_id="t1"),
        pb.ListTasksRequest(name_pattern="*" * 1001),
        pb.ListTasksRequest(states=[99]),  # type: ignore[list-item]  # of a newer version
        pb.ListTasksRequest(states=[0]),  # type: ignore[list-item]  # by its number
    ],
    ids=["token", "huge token", "job", "long pattern", "newer state", "no state"],
)
async def test_an_invalid_page_request_is_refused(tmp_path: Path, request_: pb.ListTasksRequest) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader = await served.leader()
        code, trailing = await rpc_failure(leader.stub.ListTasks(request_, timeout=30))
        assert (code, trailing["raftd-error"]) == (Code.INVALID_ARGUMENT, "invalid_request")


async def test_a_page_is_never_larger_than_the_maximum(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await executor.detach()
        await submit(leader, make_array("a", service.MAX_PAGE + 5))
        page = await leader.stub.ListTasks(pb.ListTasksRequest(page_size=(1 << 32) - 1), timeout=30)
        assert len(page.tasks) == service.MAX_PAGE
        assert page.next_page_token == f"t{service.MAX_PAGE}"
        page = await leader.stub.ListTasks(pb.ListTasksRequest(page_token="t" + "9" * 18), timeout=30)
        assert (list(page.tasks), page.next_page_token) == ([], "")


async def test_status_fits_into_a_message_with_large_tasks(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served, slots=2)
        large = "x" * 60_000
        for number in range(102):
            await submit(leader, make_task(f"r{number}", large))
        await eventually(lambda: len(executor.started) == 2, 10, "the assignments")
        answer = await leader.stub.Status(pb.StatusRequest(recent_count=(1 << 32) - 1), timeout=30)
        assert answer.pending == 100
        assert 1 < len(answer.next_pending) < 100
        assert {len(row.task) for row in answer.executing} == {MAX_TITLE_CHARS}
        await executor.detach()


async def test_status_distinguishes_nodes_that_were_never_heard(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader, executor = await ready(served)
        me = leader.member.name
        follower = await served.follower()
        answer = await follower.stub.Status(pb.StatusRequest(), timeout=30)
        seen = {row.name: row.HasField("since_contact_ms") for row in answer.nodes}
        assert seen == {name: name == me for name in ("n1", "n2", "n3")}
        await executor.detach()
        await eventually(lambda: leader.member.sessions.session(me) is None, 10, "the stream's end")
        leader.member.clock.shift_ms += 2_000
        answer = await leader.stub.Status(pb.StatusRequest(options=STALE), timeout=30)
        (row,) = answer.free_nodes
        assert row.since_contact_ms >= 2_000
        await eventually(lambda: follower.member.state.nodes, 10, "it has applied the registration")
        stale = await follower.stub.Status(pb.StatusRequest(options=STALE), timeout=30)
        assert stale.read.stale
        assert not stale.free_nodes[0].HasField("since_contact_ms"), (
            "only a leader has connections to executors"
        )


async def test_a_dead_voter_is_shown_before_its_lease_ends(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader = await served.leader()
        dead = (await served.follower()).member

        async def up() -> dict[str, bool]:
            # Use a stale read. A fresh one would first send heartbeats. Their answers would correct a wrong list of
            # active peers, and so hide the error that this test looks for.
            answer = await leader.stub.Status(pb.StatusRequest(options=STALE), timeout=30)
            assert answer.quorum.up == sum(row.reachable for row in answer.nodes)
            return {row.name: row.reachable for row in answer.nodes}

        async def all_up() -> bool:
            return all((await up()).values())

        def heard() -> bool | Awaitable[bool]:
            return all_up()

        await eventually(heard, 10, "all members answer")
        # The leader clears its list of active peers once per election timeout. The status must not depend on it.
        served.cluster.wire.isolate(leader.member.store_id)
        leader.member.raw.state.tracker.quorum_is_active()
        assert await all_up()
        served.cluster.wire.heal()
        await dead.stop()
        leader.member.clock.shift_ms += 60_000 + 1_000

        async def is_missed() -> bool:
            alive = await up()
            return not alive[dead.name] and sum(alive.values()) == 2

        def missed() -> bool | Awaitable[bool]:
            return is_missed()

        await eventually(missed, 10, "the stopped member counts as down")


# --- watch --------------------------------------------------------------------------------------------------------


async def read_changes(
    call: grpc.aio.UnaryStreamCall[pb.WatchRequest, pb.WatchResponse], count: int
) -> list[pb.WatchResponse]:
    """Read responses until they contain this many task changes."""
    responses: list[pb.WatchResponse] = []
    while sum(1 for response in responses for change in response.events if change.HasField("task")) < count:
        response = await asyncio.wait_for(call.read(), 30)
        assert isinstance(response, pb.WatchResponse)
        responses.append(response)
    return responses


async def test_a_watch_can_continue_on_any_node(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 3) as served:
        leader, executor = await ready(served)
        await executor.detach()
        call = leader.stub.Watch(pb.WatchRequest())
        await call.read()
        await submit(leader, make_task("a"))
        last = (await read_changes(call, 1))[-1]
        call.cancel()
        await submit(leader, make_task("b"), make_task("c"))
        again = (await served.follower()).stub.Watch(pb.WatchRequest(from_index=last.next_index))
        responses = await read_changes(again, 2)
        seen = [c.task.task_id for r in responses for c in r.events if c.HasField("task")]
        assert seen == ["t2", "t3"]
        assert not any(response.gap for response in responses)
        again.cancel()


async def test_a_change_wakes_only_the_clients_that_wait_for_it(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await executor.detach()
        await submit(leader, *(make_task(f"awaited-{number}") for number in range(30)), make_array("j", 2))
        watches = [leader.stub.Watch(pb.WatchRequest(task_ids=[f"t{one}"])) for one in range(1, 31)]
        watches.append(leader.stub.Watch(pb.WatchRequest(job_id="j1")))
        for watch in watches:
            await watch.read()
        history, wake_ups = leader.member.history, 0
        await eventually(lambda: len(history._subscribers) >= 32, 10, "all streams wait")
        read_page = history.page

        def page(from_index: int, limit: int) -> Page:
            nonlocal wake_ups
            wake_ups += 1
            return read_page(from_index, limit)

        history.page = page  # type: ignore[method-assign]  # to count the calls
        for number in range(20):
            await submit(leader, make_task(f"other-{number}"))
        await leader.stub.Cancel(pb.CancelRequest(ids=["t7"]), timeout=30)
        (response,) = await read_changes(watches[6], 1)
        assert response.events[0].task.task_id == "t7"
        assert 1 <= wake_ups <= 2, "the stream looks once more after it has sent the change"
        for watch in watches:
            watch.cancel()


async def test_a_watch_pauses_only_after_a_message(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the changes of other tasks delay those that it waits for, and can push them out of the history."""
    monkeypatch.setattr(watchers, "PAUSE_S", 3600)
    monkeypatch.setattr(watchers, "MAX_PAUSE_S", 3600)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await executor.detach()
        await submit(leader, make_task("other"))
        request = pb.WatchRequest(task_ids=["t2"], from_index=1)
        watch = leader.stub.Watch(request, timeout=10)
        await watch.read()
        await submit(leader, make_task("awaited"))
        (response,) = await read_changes(watch, 1)
        assert response.events[0].task.task_id == "t2"
        watch.cancel()


async def test_a_change_is_encoded_once_for_all_who_watch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    encoded: list[Change] = []

    def counted(change: Change, wall_clock: WallClock) -> pb.Event:
        encoded.append(change)
        return encode_event(change, wall_clock)

    monkeypatch.setattr(watchers, "encode_event", counted)
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await executor.detach()
        for number in range(5):
            await submit(leader, make_task(f"r{number}"))
        request = pb.WatchRequest(from_index=1, to_index=leader.member.state.applied_index)
        watches = [leader.stub.Watch(request) for _ in range(10)]
        for watch in watches:
            changes = [one for response in await read_changes(watch, 5) for one in response.events]
            assert [one.task.task_id for one in changes if one.HasField("task")] == [
                "t1",
                "t2",
                "t3",
                "t4",
                "t5",
            ]
            watch.cancel()
        assert sum(isinstance(change, TaskChanged) for change in encoded) == 5


async def test_an_entry_with_many_large_changes_is_sent_in_several_messages(tmp_path: Path) -> None:
    """An array of 400 tasks with 60 KB of arguments makes 24 MB of changes in one entry."""
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await executor.detach()
        call = leader.stub.Watch(pb.WatchRequest())
        await call.read()
        await submit(leader, make_array("a", 400, "x" * 60_000))
        responses = await read_changes(call, 400)
        index = responses[0].events[0].index
        assert [response.next_index for response in responses[:-1]] == [index] * (len(responses) - 1)
        assert max(response.ByteSize() for response in responses) < 2 * WATCH_BYTES
        end = responses[-1]
        while end.next_index == index:
            answer = await asyncio.wait_for(call.read(), 30)
            assert isinstance(answer, pb.WatchResponse)
            end = answer
        assert end.next_index == index + 1
        call.cancel()


async def test_a_watch_from_a_dropped_index_reports_a_gap(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await executor.detach()
        leader.member.history._max_changes = 3
        for number in range(6):
            await submit(leader, make_task(f"r{number}"))
        call = leader.stub.Watch(pb.WatchRequest(from_index=1))
        responses = await read_changes(call, 3)
        gaps = [
            response.gap
            for response in responses
            if not response.events or response.events[0].type != "leader"
        ]
        assert gaps[0]
        assert not any(gaps[1:])
        call.cancel()


async def test_a_watch_of_a_job_can_leave_out_its_tasks(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await executor.detach()
        await submit(leader, make_array("a", 3))
        await leader.stub.Cancel(pb.CancelRequest(ids=["t1"]), timeout=30)
        await leader.stub.Cancel(pb.CancelRequest(ids=["t2", "t3"]), timeout=30)
        last = leader.member.state.applied_index

        async def watched(*, without_tasks: bool) -> list[str]:
            request = pb.WatchRequest(from_index=1, to_index=last, job_id="j1", without_tasks=without_tasks)
            changes = [change async for response in leader.stub.Watch(request) for change in response.events]
            return [f"{one.type} {one.task.task_id or one.message}" for one in changes[1:]]

        assert await watched(without_tasks=True) == ["job_submitted j1", "job_finished j1"]
        assert "cancelled t1" in await watched(without_tasks=False)


@pytest.mark.parametrize("request_", [pb.WatchRequest(task_ids=["?"]), pb.WatchRequest(job_id="t1")])
async def test_a_watch_with_invalid_ids_is_refused(tmp_path: Path, request_: pb.WatchRequest) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader = await served.leader()
        code, trailing = await rpc_failure(leader.stub.Watch(request_).read())
        assert (code, trailing["raftd-error"]) == (Code.INVALID_ARGUMENT, "invalid_request")


@pytest.mark.ci
async def test_watchers_that_do_not_read_use_no_memory_and_delay_no_calls(tmp_path: Path) -> None:
    async with served_cluster(tmp_path, 1) as served:
        leader, executor = await ready(served)
        await executor.detach()
        deaf = [leader.stub.Watch(pb.WatchRequest(from_index=1)) for _ in range(20)]
        reads = leader.stub.Watch(pb.WatchRequest())
        await reads.read()
        for number in range(40):
            await submit(leader, make_array(f"r{number}", 5, "x" * 50_000))
        await read_changes(reads, 200)
        for call in (*deaf, reads):
            call.cancel()
