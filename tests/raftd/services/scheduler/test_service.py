"""Tests for the Scheduler service: correct responses, coded errors and bounded response sizes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd.errors import NotLeader
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Command, SetSettings
from raftd.scheduler.state.replies import Reply
from raftd.scheduler.state.task_text import MAX_TITLE_CHARS
from raftd.services.scheduler import service, submissions, validation
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import make_submit
from tests.raftd.services.members import grpc_cluster
from tests.raftd.services.scheduler.requests import STALE, attach_executor, make_array, make_task, submit
from tests.raftd.services.servers import rpc_failure
from tests.support.waiting import eventually

Code = grpc.StatusCode


# --- status -------------------------------------------------------------------------------------------------------


async def test_removed_node_stays_in_status_while_leased(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader, executor = await attach_executor(cluster)
        removed = (await cluster.follower()).member
        removed_executor = FakeExecutor(removed.name, removed.store_id).attach(leader.member)
        await eventually(lambda: removed_executor.renewals, 10, "a renewal")

        async def get_role() -> str:
            response = await leader.stub.Status(pb.StatusRequest(), timeout=30)
            return next(row.role for row in response.nodes if row.name == removed.name)

        assert await get_role() == "voter"
        await leader.member.membership.remove(removed.name, timeout=10)
        assert await get_role() == "removed"
        await removed_executor.detach()
        await executor.detach()


# --- writes -------------------------------------------------------------------------------------------------------


async def test_batch_replies_match_submission_order(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        _, executor = await attach_executor(cluster)
        follower = await cluster.follower()
        cases = [
            (make_task("a"), "accepted"),
            (pb.Submission(), "invalid_request"),
            (make_task("b", "bad"), "invalid_arguments"),
            (pb.Submission(kind="unheard-of", request_id="c"), "unknown_kind"),
            (make_task("a"), "accepted"),
            (make_array("d", 3, "{}"), "accepted"),
            (make_task("e", priority=-(1 << 31)), "invalid_request"),
            (make_task("f", run_timeout_ms=(1 << 64) - 1), "invalid_request"),
            (make_task("g", retries=(1 << 32) - 1), "invalid_request"),
            (make_task("h", array=pb.Array(first_index=5, last_index=4)), "invalid_request"),
            (make_task("i", array=pb.Array(first_index=0, last_index=(1 << 64) - 1)), "invalid_request"),
            (make_task("j" * 129), "invalid_request"),
            (make_task(name="n" * 70_000), "payload_too_large"),
            (make_task(payload=b"p" * 300_000), "payload_too_large"),
        ]

        replies = await submit(follower, *(submission for submission, _ in cases))

        assert [reply.error.code or "accepted" for reply in replies] == [expected for _, expected in cases]
        assert "--allow unheard-of" in replies[3].error.hint
        assert replies[4].accepted.duplicate
        assert replies[5].accepted.task_count == 3
        await executor.detach()


@pytest.mark.parametrize(
    "request_",
    [
        pb.SubmitRequest(),
        pb.SubmitRequest(submissions=[make_task()] * (validation.MAX_SUBMISSIONS + 1)),
        # Duplicates count too, because each reply covers all of its tasks.
        pb.SubmitRequest(submissions=[make_array("same", count=10_000)] * 10),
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
        replies = await submit(leader, *(make_array(f"r{n}", 10_000, "{}") for n in range(2)))
        assert [reply.accepted.task_count for reply in replies] == [10_000, 10_000]
        await executor.detach()


async def test_unmaterialized_task_lookup_points_to_its_job(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        [reply] = await submit(leader, make_array("large", count=10_005))
        assert reply.accepted.task_count == 10_005
        code, trailing = await rpc_failure(
            leader.stub.GetTask(pb.GetTaskRequest(task_id="t10005"), timeout=30)
        )
        assert code == Code.NOT_FOUND
        assert trailing["raftd-hint"] == "raftctl job info j1"
        await executor.detach()


@pytest.mark.parametrize(
    "ids", [[], ["x1"], ["t"], ["j"], ["t-1"], ["t1", ""], ["t" + "9" * 30], ["t1"] * 10_001]
)
async def test_invalid_ids_cancel_nothing(tmp_path: Path, ids: list[str]) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        await submit(leader, make_task("a"))
        code, trailing = await rpc_failure(leader.stub.Cancel(pb.CancelRequest(ids=ids), timeout=30))
        assert code == Code.INVALID_ARGUMENT
        assert trailing["raftd-error"] == "invalid_request"
        assert leader.member.state.tasks[1].reason is None
        await executor.detach()


@pytest.mark.parametrize(
    ("submission", "code"),
    [
        (make_task(payload=b"p" * 300_000), "payload_too_large"),
        (make_task(name="n" * 70_000), "payload_too_large"),
        (pb.Submission(kind="unheard-of"), "unknown_kind"),
        (make_task(after=[pb.Dependency(id="t9")]), "task_not_found"),
        (make_array(request_id="", count=3), "queue_full"),
        (make_task("known", "other arguments"), "request_id_conflict"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_rejected_submission_is_not_logged(
    tmp_path: Path, submission: pb.Submission, code: str
) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        await submit(leader, make_task("known", delay_ms=3_600_000))
        await leader.member.node.propose([SetSettings((("max_queue", 3),))], timeout=10)
        last_index = leader.member.node.status().last_index

        (reply,) = await submit(leader, submission)
        graph = pb.Graph(tasks=[pb.GraphTask(submission=make_task())] * 3)
        graph_response = await leader.stub.SubmitGraph(pb.SubmitGraphRequest(graph=graph), timeout=30)
        retry_response = await leader.stub.Retry(pb.RetryRequest(items=[pb.RetryItem(task_id="t1")]))

        assert reply.error.code == code
        assert graph_response.reply.error.code == "queue_full"
        assert retry_response.replies[0].error.code == "rejected"
        assert leader.member.node.status().last_index == last_index
        await executor.detach()


async def test_retry_is_deduplicated_against_unapplied_original(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The queue is full, but the log already contains a higher limit and the original request."""
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        node, storage = leader.member.node, leader.member.storage
        await submit(leader, make_task("first", delay_ms=3_600_000))
        await node.propose([SetSettings((("max_queue", 1),))], timeout=10)

        writes: list[partial[None]] = []
        write = storage.submit
        catch_up = node.catch_up
        checked = asyncio.Event()

        def delay(*args: Any, **kwargs: Any) -> None:
            writes.append(partial(write, *args, **kwargs))

        async def observe_catch_up(*, timeout: float) -> None:
            checked.set()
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
        await asyncio.wait_for(checked.wait(), 10)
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
    monkeypatch.setattr(submissions, "MAX_CONCURRENT_SUBMITS", 1)
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        for number in range(1, 4):
            code, _ = await rpc_failure(leader.stub.Submit(pb.SubmitRequest()))
            assert code is Code.INVALID_ARGUMENT
            (reply,) = await submit(leader, make_task())
            assert reply.accepted.task_id == f"t{number}"
        await executor.detach()


async def test_cancel_replies_per_id(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader, executor = await attach_executor(cluster)
        await executor.detach()
        await submit(leader, make_task("a"), make_array("b", count=3))
        follower = await cluster.follower()
        response = await follower.stub.Cancel(pb.CancelRequest(ids=["t1", "j1", "t999", "t1"]), timeout=30)
        assert [reply.error.code for reply in response.replies] == ["", "", "task_not_found", ""]
        assert response.replies[1].count == 3


async def test_each_job_is_cancelled_in_its_own_entry(tmp_path: Path) -> None:
    """A node does nothing else while it applies an entry, and a job can have thousands of tasks."""
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        await executor.detach()
        await submit(
            leader, make_task("a"), make_task("b"), make_array("c", count=2), make_array("d", count=2)
        )

        ids = ["j1", "t1", "j2", "t2"]
        response = await leader.stub.Cancel(pb.CancelRequest(ids=ids), timeout=30)
        assert [(reply.id, reply.count) for reply in response.replies] == [
            ("j1", 2),
            ("t1", 1),
            ("j2", 2),
            ("t2", 1),
        ]

        # The single tasks share one entry, followed by j1 (t3, t4) and j2 (t5, t6).
        t1, t2, t3, t4, t5, t6 = (task.changed_index for task in leader.member.state.tasks.values())
        assert t1 == t2 < t3 == t4 < t5 == t6


async def test_no_task_starts_during_multi_entry_cancel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        dependent = make_task(
            "b", array=pb.Array(), after=[pb.Dependency(id="t1", condition=pb.DEPENDENCY_CONDITION_ANY)]
        )
        await submit(leader, make_task("a", delay_ms=3_600_000))
        await submit(leader, dependent)
        propose = leader.member.node.propose

        async def propose_slowly(commands: Sequence[Command], **kwargs: Any) -> tuple[Reply, ...]:
            replies = await propose(commands, **kwargs)
            for _ in range(3):  # the leader has time to plan
                await propose([SetSettings((("max_queue", 9),))], timeout=10)
            return replies

        monkeypatch.setattr(leader.member.node, "propose", propose_slowly)
        await leader.stub.Cancel(pb.CancelRequest(ids=["t1", "j1"]), timeout=30)
        assert not leader.member.state.tasks[2].attempts

        await submit(leader, make_task("c"))
        await eventually(lambda: leader.member.state.tasks[3].attempts, 10, "scheduling to resume")
        await executor.detach()


async def test_partially_applied_request_is_not_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader loses its leadership after the first of two entries."""
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        await submit(leader, make_task(delay_ms=3_600_000), make_array(request_id="", count=2))
        propose = leader.member.node.propose
        proposed: list[Sequence[Command]] = []

        async def propose_once(commands: Sequence[Command], **kwargs: Any) -> tuple[Reply, ...]:
            proposed.append(commands)
            if len(proposed) > 1:
                raise NotLeader("another node leads")
            return await propose(commands, **kwargs)

        monkeypatch.setattr(leader.member.node, "propose", propose_once)
        request = pb.SetPriorityRequest(ids=["j1", "t1"], priority=5)
        _, trailing = await rpc_failure(leader.stub.SetPriority(request, timeout=30))
        assert trailing["raftd-error"] == "outcome_unknown"
        assert len(proposed) == 2
        await executor.detach()


async def test_set_priority_via_follower_replies_per_id(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader, executor = await attach_executor(cluster)
        await executor.detach()
        await submit(leader, make_task("a"), make_task("b"), make_array("c", count=3))
        await leader.stub.Cancel(pb.CancelRequest(ids=["t2"]), timeout=30)

        request = pb.SetPriorityRequest(ids=["j1", "t2", "t1", "t99"], priority=-3)
        follower = await cluster.follower()
        response = await follower.stub.SetPriority(request, timeout=30)
        assert [reply.id for reply in response.replies] == list(request.ids)
        assert [reply.count for reply in response.replies] == [3, 0, 1, 0]
        assert [reply.error.code for reply in response.replies] == ["", "rejected", "", "task_not_found"]
        page = await leader.stub.ListTasks(pb.ListTasksRequest(), timeout=30)
        assert [task.priority for task in page.tasks] == [-3, 0, -3, -3, -3]


# --- reads --------------------------------------------------------------------------------------------------------


async def test_pagination_is_stable_under_concurrent_writes(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader, executor = await attach_executor(cluster)
        await executor.detach()
        await submit(leader, make_array("a", count=10))
        follower = await cluster.follower()

        task_ids: list[str] = []
        token = ""
        while True:
            page = await follower.stub.ListTasks(
                pb.ListTasksRequest(page_size=3, page_token=token), timeout=30
            )
            task_ids += [task.task_id for task in page.tasks]
            token = page.next_page_token
            if not token:
                break
            if len(task_ids) == 3:
                await submit(leader, make_array("b", count=5))
                await leader.stub.Cancel(pb.CancelRequest(ids=["t2", "t5"]), timeout=30)
        assert task_ids == [f"t{number}" for number in range(1, 16)]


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
async def test_invalid_list_request_is_rejected(tmp_path: Path, request_: pb.ListTasksRequest) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        code, trailing = await rpc_failure(leader.stub.ListTasks(request_, timeout=30))
        assert code == Code.INVALID_ARGUMENT
        assert trailing["raftd-error"] == "invalid_request"


async def test_page_size_is_capped(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster)
        await executor.detach()
        await submit(leader, make_array("a", service.MAX_PAGE + 5))
        page = await leader.stub.ListTasks(pb.ListTasksRequest(page_size=(1 << 32) - 1), timeout=30)
        assert len(page.tasks) == service.MAX_PAGE
        assert page.next_page_token == f"t{service.MAX_PAGE}"

        page = await leader.stub.ListTasks(pb.ListTasksRequest(page_token="t" + "9" * 18), timeout=30)
        assert list(page.tasks) == []
        assert page.next_page_token == ""


async def test_status_fits_into_a_message_with_large_tasks(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=1) as cluster:
        leader, executor = await attach_executor(cluster, slots=2)
        large = "x" * 60_000
        for number in range(102):
            await submit(leader, make_task(f"r{number}", large))
        await eventually(lambda: len(executor.started) == 2, 10, "the assignments")

        response = await leader.stub.Status(pb.StatusRequest(recent_count=(1 << 32) - 1), timeout=30)
        assert response.pending == 100
        assert 1 < len(response.next_pending) < 100
        assert {len(row.task) for row in response.executing} == {MAX_TITLE_CHARS}
        await executor.detach()


async def test_status_omits_last_contact_when_unknown(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader, executor = await attach_executor(cluster)
        leader_name = leader.member.name
        follower = await cluster.follower()

        response = await follower.stub.Status(pb.StatusRequest(), timeout=30)
        has_contact = {row.name: row.HasField("since_contact_ms") for row in response.nodes}
        assert has_contact == {name: name == leader_name for name in ("n1", "n2", "n3")}

        await executor.detach()
        await eventually(
            lambda: leader.member.sessions.session(leader_name) is None, 10, "the stream to close"
        )
        leader.member.clock.shift_ms += 2_000
        response = await leader.stub.Status(pb.StatusRequest(options=STALE), timeout=30)
        (row,) = response.free_nodes
        assert row.since_contact_ms >= 2_000

        await eventually(lambda: follower.member.state.nodes, 10, "the registration to replicate")
        stale = await follower.stub.Status(pb.StatusRequest(options=STALE), timeout=30)
        assert stale.read.stale
        # Only the leader has connections to executors.
        assert not stale.free_nodes[0].HasField("since_contact_ms")


async def test_dead_voter_is_unreachable_before_lease_expiry(tmp_path: Path) -> None:
    async with grpc_cluster(tmp_path, size=3) as cluster:
        leader = await cluster.leader()
        dead = (await cluster.follower()).member

        async def get_reachability() -> dict[str, bool]:
            # A linearizable read would send heartbeats, whose replies would mask a wrong list of active peers.
            response = await leader.stub.Status(pb.StatusRequest(options=STALE), timeout=30)
            assert response.quorum.up == sum(row.reachable for row in response.nodes)
            return {row.name: row.reachable for row in response.nodes}

        async def all_reachable() -> bool:
            return all((await get_reachability()).values())

        await eventually(all_reachable, 10, "all members to respond")

        # The leader clears its list of active peers once per election timeout. The status must not depend on it.
        cluster.network.isolate(leader.member.store_id)
        leader.member.raw.state.tracker.quorum_is_active()
        assert await all_reachable()
        cluster.network.heal()

        await dead.stop()
        leader.member.clock.shift_ms += 60_000 + 1_000

        async def is_failure_detected() -> bool:
            reachable = await get_reachability()
            return not reachable[dead.name] and sum(reachable.values()) == 2

        await eventually(is_failure_detected, 10, "the stopped member to be unreachable")
