"""Tests for the leader's handling of executors: registration, task assignment, lease renewal and node loss."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from msgspec.structs import replace

from raftd.blobs.ref import NotEnoughReplicas, compute_ref
from raftd.errors import IncarnationLost, NameTaken, NoLeader, StaleStore, Unavailable, WrongIdentity
from raftd.leader import leadership
from raftd.leader.attach.admission import register_command
from raftd.scheduler.state.attach import AttachUp, AttemptLease
from raftd.scheduler.state.commands import Cancel
from raftd.scheduler.state.model import AttemptOutcome, Health, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted
from raftd.spec.limits import MAX_INLINE_RESULT_BYTES
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import submit
from tests.raftd.scheduler.world import submission
from tests.support.waiting import eventually


async def submit_task(member: Member, request_id: str) -> int:
    reply = await submit(member, request_id)
    assert isinstance(reply, Accepted)
    return reply.first_task_id


async def test_a_task_runs_on_an_attached_executor_and_its_end_is_recorded() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n2", 2).attach(leader)
        await eventually(lambda: "n2" in leader.state.nodes, 10, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: executor.started, 10, "assignment")
        (assignment,) = executor.started.values()
        assert assignment.task_id == task_id
        executor.end(assignment, AttemptOutcome.SUCCEEDED, b"done")
        await eventually(lambda: assignment.token in executor.recorded, 10, "the record")
        assert leader.state.tasks[task_id].result == b"done"
        await executor.detach()


async def test_a_large_result_is_stored_before_its_task_ends() -> None:
    """The log contains only a reference to it."""
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        store = cluster.wire.small_blobs
        executor = FakeExecutor("n2", 2, slots=2).attach(leader)
        await eventually(lambda: "n2" in leader.state.nodes, 10, "registration")
        large, small = await submit_task(leader, "a"), await submit_task(leader, "b")
        await eventually(lambda: len(executor.started) == 2, 10, "assignments")
        attempts = {one.task_id: one for one in executor.started.values()}
        store.error = NotEnoughReplicas("0" * 64, 2, (), {})
        limit = MAX_INLINE_RESULT_BYTES
        executor.end(attempts[large], AttemptOutcome.SUCCEEDED, bytes(limit + 1))
        executor.end(attempts[small], AttemptOutcome.SUCCEEDED, bytes(limit))
        await eventually(lambda: attempts[small].token in executor.recorded, 10, "the small result")
        assert leader.state.tasks[large].state is TaskState.RUNNING
        store.error = None
        executor.end(attempts[large], AttemptOutcome.SUCCEEDED, bytes(limit + 1))
        await eventually(lambda: attempts[large].token in executor.recorded, 10, "the large result")
        ref = compute_ref(bytes(limit + 1))
        assert leader.state.tasks[large].result == ref
        assert store.blobs[ref.digest] == bytes(limit + 1)
        record = leader.state.blob(ref.digest)
        assert record is not None
        assert record.locations == ("n1", "n2")
        assert leader.state.tasks[small].result == bytes(limit)
        await executor.detach()


async def test_nothing_is_placed_on_a_node_that_has_not_answered_the_welcome() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        ready = FakeExecutor("n1", 1).attach(leader)
        await eventually(lambda: "n1" in leader.state.nodes, 10, "registration")
        await ready.detach()
        silent = FakeExecutor("n1", 1).attach(leader, silent=True)
        await eventually(lambda: silent.welcomed, 10, "the welcome")
        task_id = await submit_task(leader, "a")
        await leader.node.read_barrier(timeout=30)
        assert leader.state.tasks[task_id].state is TaskState.PENDING
        silent.beat(1)
        await eventually(lambda: silent.started, 10, "assignment")
        await silent.detach()


async def test_heartbeats_are_renewed_only_while_a_quorum_follows() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", 1).attach(leader)
        await eventually(lambda: 1 in executor.renewals, 10, "a renewal")
        cluster.wire.isolate(leader.store_id)
        executor.beat(2)
        await eventually(lambda: leader.node.status().pending_reads, 10, "the leader asks for a quorum")
        leader.time_out()
        await eventually(lambda: executor.error, 20, "the stream ends with leadership")
        assert 2 not in executor.renewals
        assert isinstance(executor.error, NoLeader)


async def test_the_task_of_a_silent_node_runs_elsewhere_after_its_lease() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        first = FakeExecutor("w1", 101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: first.started, 10, "assignment")
        await first.detach()
        second = FakeExecutor("w2", 102)
        second.keeps_beating = True
        second.attach(leader)
        leader.expire_lease("w1")
        await eventually(lambda: leader.state.nodes["w1"].health is Health.LOST, 20, "the loss")
        await eventually(lambda: second.started, 10, "the task elsewhere")
        task = leader.state.tasks[task_id]
        assert [attempt.node for attempt in task.attempts] == ["w1", "w2"]
        assert task.attempts[0].token < task.attempts[1].token
        assert task.failures == 0

        late = first.attach(leader)
        await eventually(lambda: late.error, 10, "the refusal")
        assert type(late.error) is IncarnationLost

        (assignment,) = first.started.values()
        returned = FakeExecutor("w1", 101, incarnation=2)
        returned.keeps_beating = True
        returned.attach(leader)
        await eventually(lambda: leader.state.nodes["w1"].health is Health.UP, 10, "the return")
        late = first.attach(leader)
        await eventually(lambda: late.error, 10, "the refusal of an old copy")
        assert isinstance(late.error, StaleStore)
        returned.end(assignment, AttemptOutcome.SUCCEEDED, b"stale")
        await eventually(
            lambda: assignment.token in returned.recorded, 10, "the end of an old attempt is answered"
        )
        assert leader.state.tasks[task_id].state is TaskState.RUNNING
        await second.detach()
        await returned.detach()


def make_worker(store_id: int, incarnation: int = 1) -> FakeExecutor:
    """Return an executor named w1 that keeps renewing its lease."""
    worker = FakeExecutor("w1", store_id, incarnation=incarnation)
    worker.hello = replace(worker.hello, role="worker")
    worker.keeps_beating = True
    return worker


async def test_a_new_worker_takes_the_name_of_one_that_has_shut_down() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        old = make_worker(101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: old.started, 10, "assignment")
        (assignment,) = old.started.values()
        old.leave()
        old.end(assignment, AttemptOutcome.SUCCEEDED)
        await eventually(lambda: leader.state.tasks[task_id].state is TaskState.SUCCEEDED, 10, "its end")
        old.send(AttachUp(leaving=True, stopped=True))
        await eventually(lambda: old.error, 10, "the answer, before its lease would run out")
        assert (type(old.error), leader.state.nodes["w1"].health_status) == (IncarnationLost, "stopped")

        new = make_worker(102).attach(leader)
        await eventually(lambda: new.renewals, 10, "a renewal for the new worker")
        assert leader.state.nodes["w1"].store_id == 102

        back = make_worker(101, incarnation=2).attach(leader)
        await eventually(lambda: back.error, 10, "the refusal")
        assert type(back.error) is NameTaken
        assert "store 0000000000000066 (this is store 0000000000000065)" in back.error.message
        await submit_task(leader, "b")
        await eventually(lambda: new.started, 10, "assignment to the new worker")
        assert (new.error, back.started) == (None, {})
        await new.detach()


async def test_a_temporary_worker_takes_no_name_and_leaves_nothing_behind() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        lasting = make_worker(101).attach(leader)
        lasting.send(AttachUp(leaving=True, stopped=True))
        await eventually(lambda: lasting.error, 10, "its end")
        errors = []
        for name in ("n1", "w1", "w2"):
            worker = make_worker(102)
            worker.hello = replace(worker.hello, name=name, temporary=True)
            worker.attach(leader).send(AttachUp(leaving=True, stopped=True))
            errors.append(type(await eventually(partial(getattr, worker, "error"), 10, "the answer")))
        assert errors == [NameTaken, NameTaken, IncarnationLost]
        assert {name: node.store_id for name, node in leader.state.nodes.items()} == {"w1": 101}
        assert leader.sessions.since_contact_ms("w2") is None


async def test_the_time_limit_of_a_worker_is_corrected_when_it_connects_again() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        worker = make_worker(101)
        for remaining_ms in (7_200_000, 3_600_000):
            worker.hello = replace(worker.hello, remaining_ms=remaining_ms)
            worker.keeps_beating, worker.renewals = False, []
            worker.attach(leader)
            await eventually(lambda: worker.renewals, 10, "a renewal")
            recorded_ms = leader.state.nodes["w1"].expires_at_ms - leader.state.cluster_time_ms
            assert remaining_ms / 2 < recorded_ms <= remaining_ms
            await worker.detach()


async def test_a_worker_that_leaves_while_it_has_a_task_keeps_its_lease() -> None:
    """It may not have killed the task yet."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        old = make_worker(101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        await submit_task(leader, "a")
        await eventually(lambda: old.started, 10, "assignment")
        old.leave()
        await old.detach()
        remaining_ms = leader.leadership.leases.ttl_ms("w1", 1)
        assert remaining_ms is not None
        assert remaining_ms > 0


async def test_a_new_worker_takes_the_name_of_a_lost_one_and_its_task_runs_once() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        old = make_worker(101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: old.started, 10, "assignment")
        (assignment,) = old.started.values()
        await old.detach()
        gone_ms = leader.cluster_clock.now_ms()

        early = make_worker(102).attach(leader)
        await eventually(lambda: early.error, 10, "the refusal")
        assert type(early.error) is Unavailable, "the new worker tries again until the lease has ended"
        leader.clock.shift_ms += 2_000
        leader.expire_lease("w1")
        await eventually(lambda: leader.state.nodes["w1"].health is Health.LOST, 20, "the loss")
        new = make_worker(102).attach(leader)
        await eventually(lambda: new.started, 10, "the task on the new worker")
        lost, _ = leader.state.tasks[task_id].attempts
        rounding_ms = 5
        assert lost.finished_at_ms <= gone_ms + rounding_ms, "it ended when its worker was last heard"

        # The old worker had the same incarnation. It cannot report the end of the task, or get it again.
        late = old.attach(leader)
        await eventually(lambda: late.error, 10, "the refusal")
        assert type(late.error) is NameTaken
        new.end(assignment, AttemptOutcome.SUCCEEDED, b"stale")
        await eventually(lambda: assignment.token in new.recorded, 10, "the answer to an old attempt")
        assert leader.state.tasks[task_id].state is TaskState.RUNNING
        assert new.error is None
        await new.detach()


async def test_of_two_workers_that_register_with_one_name_only_one_gets_tasks() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        second = make_worker(102).attach(leader, silent=True)
        await eventually(lambda: second.welcomed, 10, "the welcome")
        # The first worker has sent its registration before, but it is applied only now.
        first = make_worker(101)
        await leader.node.propose([register_command(first.hello)], timeout=30)
        await submit_task(leader, "a")
        second.beat(1)
        await eventually(lambda: second.error or second.renewals, 10, "an answer")
        assert isinstance(second.error, Unavailable)
        first.attach(leader)
        await eventually(lambda: first.started, 10, "the task")
        assert second.started == {}
        await first.detach()


async def test_a_node_that_comes_back_keeps_its_long_attempt() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        leader.set_lease(50_000)  # less than the lease of the long attempt
        executor = FakeExecutor("w1", 101, slots=2).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        long_id = await submit_task(leader, "long")
        await eventually(lambda: executor.started, 10, "assignment")
        (long,) = executor.started.values()
        leader.state.advance_clock(leader.state.cluster_time_ms + 10 * 60_000)
        short_id = await submit_task(leader, "short")
        await eventually(lambda: len(executor.started) == 2, 10, "another assignment")
        executor.beat(2)
        await eventually(lambda: 2 in executor.renewals, 10, "a renewal")
        assert executor.leases == (AttemptLease(long.token, 60_000),)

        def is_unreachable() -> bool:
            return leader.state.nodes["w1"].health is Health.UNREACHABLE

        leader.expire_lease("w1")
        await eventually(is_unreachable, 20, "the end of the node's lease")
        assert leader.state.tasks[long_id].state is TaskState.RUNNING
        assert leader.state.tasks[short_id].state is TaskState.PENDING
        remaining_ms = leader.leadership.leases.attempt_ttl_ms(leader.state.tasks[long_id].attempts[-1])
        assert remaining_ms is not None
        assert remaining_ms > 30_000

        # With a renewal on its old stream, the node would go on with the short attempt, which can start elsewhere.
        executor.beat(3)
        await eventually(lambda: executor.error, 10, "the end of the stream")
        assert isinstance(executor.error, Unavailable)
        assert 3 not in executor.renewals

        # A new leader does not know when the lease began, and waits for its whole length.
        leader.leadership.begin(leader.node.status().term)
        remaining_ms = leader.leadership.leases.attempt_ttl_ms(leader.state.tasks[long_id].attempts[-1])
        assert remaining_ms is not None
        assert remaining_ms > 55_000

        executor.attach(leader)
        await eventually(lambda: executor.welcomed, 10, "the welcome")
        assert [assignment.token for assignment in executor.desired] == [long.token]
        await eventually(lambda: leader.state.nodes["w1"].health is Health.UP, 10, "the return")
        executor.end(long, AttemptOutcome.SUCCEEDED, b"done")
        await eventually(lambda: long.token in executor.recorded, 10, "the record")
        assert leader.state.tasks[long_id].result == b"done"
        await executor.detach()


async def test_a_new_leader_sends_a_reattached_executor_its_attempts() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("w1", 101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        await submit_task(leader, "a")
        await eventually(lambda: executor.started, 10, "assignment")
        (token,) = executor.started
        await leader.stop()
        other = await cluster.leader()
        await eventually(lambda: executor.error, 10, "the old stream ends")
        executor.attach(other)
        await eventually(lambda: executor.welcomed, 10, "the new welcome")
        assert [assignment.token for assignment in executor.desired] == [token]
        executor.end(executor.desired[0], AttemptOutcome.SUCCEEDED)
        await eventually(lambda: token in executor.recorded, 10, "the record")
        await executor.detach()


async def test_cancelling_a_running_task_asks_its_executor_to_stop() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", 1).attach(leader)
        await eventually(lambda: "n1" in leader.state.nodes, 10, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: executor.started, 10, "assignment")
        await leader.node.propose([Cancel(task_id=task_id)], timeout=30)
        await eventually(lambda: executor.stopped, 10, "the stop")
        (assignment,) = executor.started.values()
        assert leader.state.tasks[task_id].state is TaskState.RUNNING
        executor.end(assignment, AttemptOutcome.CANCELLED)
        await eventually(lambda: leader.state.tasks[task_id].state is TaskState.CANCELLED, 10, "the end")
        await executor.detach()


async def test_executors_of_other_stores_are_refused() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        wrong_store = FakeExecutor("n1", 77).attach(leader)
        await eventually(lambda: wrong_store.error, 10, "the refusal")
        assert isinstance(wrong_store.error, WrongIdentity)

        misled = FakeExecutor("n1", 1).attach(follower)
        await eventually(lambda: misled.error, 10, "the refusal")
        assert isinstance(misled.error, NoLeader)


async def test_a_planner_that_looks_at_many_classes_in_vain_rests_and_then_goes_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leadership, "PROBES_PER_COOLDOWN_MS", 1)
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", 1).attach(leader)
        await eventually(lambda: "n1" in leader.state.nodes, 10, "registration")
        specs = [TaskSpec("noop", require=(("rack", str(number)),)) for number in range(100)]
        await leader.node.propose([submission(f"r{n}", spec) for n, spec in enumerate(specs)], timeout=30)
        loop, last = asyncio.get_running_loop(), leader.leadership.last_plan
        before, began_s = last.plan_count, loop.time()
        for number in range(30):
            await leader.node.propose([submission(f"more{number}", specs[0])], timeout=30)
        rest_s = leadership.LEASE_CHECK_MS / 1000  # the longest rest
        assert last.plan_count - before <= 2 + (loop.time() - began_s) / rest_s
        await submit_task(leader, "a")
        await eventually(lambda: executor.started, 10, "assignment")
        await executor.detach()
