"""Tests for the leader's handling of executors: registration, task assignment, lease renewal and node loss."""

from __future__ import annotations

import asyncio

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


async def test_task_is_assigned_and_its_result_recorded() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n2", 2).attach(leader)
        await eventually(lambda: "n2" in leader.state.nodes, 10, "registration")

        task_id = await submit_task(leader, "a")
        await eventually(lambda: executor.started, 10, "assignment")
        (assignment,) = executor.started.values()
        assert assignment.task_id == task_id

        executor.finish(assignment, AttemptOutcome.SUCCEEDED, b"done")
        await eventually(lambda: assignment.token in executor.recorded, 10, "the acknowledgement")
        assert leader.state.tasks[task_id].result == b"done"
        await executor.detach()


async def test_large_result_is_stored_as_blob_before_task_finishes() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        store = cluster.network.small_blobs
        executor = FakeExecutor("n2", 2, slots=2).attach(leader)
        await eventually(lambda: "n2" in leader.state.nodes, 10, "registration")
        large = await submit_task(leader, "a")
        small = await submit_task(leader, "b")
        await eventually(lambda: len(executor.started) == 2, 10, "assignments")
        attempts = {assignment.task_id: assignment for assignment in executor.started.values()}

        # While blobs cannot be stored, only the inline result is recorded.
        store.error = NotEnoughReplicas("0" * 64, 2, (), {})
        limit = MAX_INLINE_RESULT_BYTES
        executor.finish(attempts[large], AttemptOutcome.SUCCEEDED, bytes(limit + 1))
        executor.finish(attempts[small], AttemptOutcome.SUCCEEDED, bytes(limit))
        await eventually(lambda: attempts[small].token in executor.recorded, 10, "the small result")
        assert leader.state.tasks[large].state is TaskState.RUNNING

        store.error = None
        executor.finish(attempts[large], AttemptOutcome.SUCCEEDED, bytes(limit + 1))
        await eventually(lambda: attempts[large].token in executor.recorded, 10, "the large result")
        ref = compute_ref(bytes(limit + 1))
        assert leader.state.tasks[large].result == ref
        assert store.blobs[ref.digest] == bytes(limit + 1)
        record = leader.state.blob(ref.digest)
        assert record is not None
        assert record.locations == ("n1", "n2")
        assert leader.state.tasks[small].result == bytes(limit)
        await executor.detach()


async def test_lease_renewal_requires_quorum() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", 1).attach(leader)
        await eventually(lambda: 1 in executor.renewals, 10, "a renewal")
        cluster.network.isolate(leader.store_id)
        executor.heartbeat(2)
        await eventually(lambda: leader.node.status().pending_reads, 10, "the quorum check")
        leader.time_out()
        await eventually(lambda: executor.error, 20, "the stream to close")
        assert 2 not in executor.renewals
        assert isinstance(executor.error, NoLeader)


async def test_task_is_reassigned_after_lease_expires() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        first = FakeExecutor("w1", 101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: first.started, 10, "assignment")

        await first.detach()
        second = FakeExecutor("w2", 102)
        second.auto_heartbeat = True
        second.attach(leader)
        leader.expire_lease("w1")
        await eventually(lambda: leader.state.nodes["w1"].health is Health.LOST, 20, "w1 to be lost")
        await eventually(lambda: second.started, 10, "reassignment")
        task = leader.state.tasks[task_id]
        assert [attempt.node for attempt in task.attempts] == ["w1", "w2"]
        assert task.attempts[0].token < task.attempts[1].token
        assert task.failures == 0

        stale = first.attach(leader)
        await eventually(lambda: stale.error, 10, "the rejection")
        assert type(stale.error) is IncarnationLost

        # After w1 restarts, its old incarnation and its old attempt are both fenced off.
        (assignment,) = first.started.values()
        restarted = FakeExecutor("w1", 101, incarnation=2)
        restarted.auto_heartbeat = True
        restarted.attach(leader)
        await eventually(lambda: leader.state.nodes["w1"].health is Health.UP, 10, "w1 to be up")
        stale = first.attach(leader)
        await eventually(lambda: stale.error, 10, "the rejection")
        assert isinstance(stale.error, StaleStore)
        restarted.finish(assignment, AttemptOutcome.SUCCEEDED, b"stale")
        await eventually(lambda: assignment.token in restarted.recorded, 10, "the acknowledgement")
        assert leader.state.tasks[task_id].state is TaskState.RUNNING
        await second.detach()
        await restarted.detach()


def make_worker(store_id: int, incarnation: int = 1) -> FakeExecutor:
    """Return an executor named w1 that keeps renewing its lease."""
    worker = FakeExecutor("w1", store_id, incarnation=incarnation)
    worker.hello = replace(worker.hello, role="worker")
    worker.auto_heartbeat = True
    return worker


async def test_new_worker_can_reuse_name_of_stopped_worker() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        old = make_worker(101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: old.started, 10, "assignment")
        (assignment,) = old.started.values()

        old.leave()
        old.finish(assignment, AttemptOutcome.SUCCEEDED)
        await eventually(lambda: leader.state.tasks[task_id].state is TaskState.SUCCEEDED, 10, "success")
        old.send(AttachUp(leaving=True, stopped=True))
        await eventually(lambda: old.error, 10, "the stream to close")
        assert (type(old.error), leader.state.nodes["w1"].health_status) == (IncarnationLost, "stopped")

        new = make_worker(102).attach(leader)
        await eventually(lambda: new.renewals, 10, "a renewal for the new worker")
        assert leader.state.nodes["w1"].store_id == 102

        restarted = make_worker(101, incarnation=2).attach(leader)
        await eventually(lambda: restarted.error, 10, "the rejection")
        assert type(restarted.error) is NameTaken
        assert "store 0000000000000066 (this is store 0000000000000065)" in restarted.error.message
        await submit_task(leader, "b")
        await eventually(lambda: new.started, 10, "assignment to the new worker")
        assert (new.error, restarted.started) == (None, {})
        await new.detach()


async def test_temporary_worker_cannot_reuse_names_and_leaves_no_record() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        permanent = make_worker(101).attach(leader)
        permanent.send(AttachUp(leaving=True, stopped=True))
        await eventually(lambda: permanent.error, 10, "the stream to close")

        async def attach_and_stop(name: str) -> Exception | None:
            worker = make_worker(102)
            worker.hello = replace(worker.hello, name=name, temporary=True)
            worker.attach(leader).send(AttachUp(leaving=True, stopped=True))
            await eventually(lambda: worker.error, 10, "the stream to close")
            return worker.error

        assert type(await attach_and_stop("n1")) is NameTaken
        assert type(await attach_and_stop("w1")) is NameTaken
        assert type(await attach_and_stop("w2")) is IncarnationLost
        assert {name: node.store_id for name, node in leader.state.nodes.items()} == {"w1": 101}
        assert leader.sessions.since_contact_ms("w2") is None


async def test_worker_time_limit_is_updated_on_reattach() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        worker = make_worker(101)
        for remaining_ms in (7_200_000, 3_600_000):
            worker.hello = replace(worker.hello, remaining_ms=remaining_ms)
            worker.auto_heartbeat = False
            worker.renewals.clear()
            worker.attach(leader)
            await eventually(lambda: worker.renewals, 10, "a renewal")
            recorded_ms = leader.state.nodes["w1"].expires_at_ms - leader.state.cluster_time_ms
            assert remaining_ms / 2 < recorded_ms <= remaining_ms
            await worker.detach()


async def test_leaving_worker_with_running_task_keeps_its_lease() -> None:
    """The worker may not have killed the task yet."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        worker = make_worker(101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        await submit_task(leader, "a")
        await eventually(lambda: worker.started, 10, "assignment")
        worker.leave()
        await worker.detach()
        remaining_ms = leader.leadership.leases.ttl_ms("w1", 1)
        assert remaining_ms is not None
        assert remaining_ms > 0


async def test_new_worker_can_reuse_name_only_after_lease_expires() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        old = make_worker(101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: old.started, 10, "assignment")
        (assignment,) = old.started.values()
        await old.detach()
        detached_ms = leader.cluster_clock.now_ms()

        early = make_worker(102).attach(leader)
        await eventually(lambda: early.error, 10, "the rejection")
        assert type(early.error) is Unavailable, "the rejection must be retryable"

        leader.clock.shift_ms += 2_000
        leader.expire_lease("w1")
        await eventually(lambda: leader.state.nodes["w1"].health is Health.LOST, 20, "w1 to be lost")
        new = make_worker(102).attach(leader)
        await eventually(lambda: new.started, 10, "the task on the new worker")
        lost_attempt, _ = leader.state.tasks[task_id].attempts
        tolerance_ms = 1_000  # half of the clock shift
        assert lost_attempt.finished_at_ms <= detached_ms + tolerance_ms, "should be the time of last contact"

        # Both workers have the same incarnation number, but the old one and its attempt are fenced off.
        stale = old.attach(leader)
        await eventually(lambda: stale.error, 10, "the rejection")
        assert type(stale.error) is NameTaken
        new.finish(assignment, AttemptOutcome.SUCCEEDED, b"stale")
        await eventually(lambda: assignment.token in new.recorded, 10, "the acknowledgement")
        assert leader.state.tasks[task_id].state is TaskState.RUNNING
        assert new.error is None
        await new.detach()


async def test_registration_race_for_one_name_has_one_winner() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        second = make_worker(102).attach(leader, hello_only=True)
        await eventually(lambda: second.welcomed, 10, "the welcome")

        # The first worker has sent its registration before, but it is applied only now.
        first = make_worker(101)
        await leader.node.propose([register_command(first.hello)], timeout=30)
        await submit_task(leader, "a")
        second.heartbeat(1)
        await eventually(lambda: second.error or second.renewals, 10, "a response")
        assert isinstance(second.error, Unavailable)

        first.attach(leader)
        await eventually(lambda: first.started, 10, "the task")
        assert second.started == {}
        await first.detach()


async def test_long_attempt_survives_node_lease_expiry() -> None:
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
        executor.heartbeat(2)
        await eventually(lambda: 2 in executor.renewals, 10, "a renewal")
        assert executor.leases == (AttemptLease(long.token, 60_000),)

        def is_unreachable() -> bool:
            return leader.state.nodes["w1"].health is Health.UNREACHABLE

        leader.expire_lease("w1")
        await eventually(is_unreachable, 20, "the node's lease to expire")
        assert leader.state.tasks[long_id].state is TaskState.RUNNING
        assert leader.state.tasks[short_id].state is TaskState.PENDING
        remaining_ms = leader.leadership.leases.attempt_ttl_ms(leader.state.tasks[long_id].attempts[-1])
        assert remaining_ms is not None
        assert remaining_ms > 30_000

        # With a renewal on its old stream, the node would continue the short attempt, which can start elsewhere.
        executor.heartbeat(3)
        await eventually(lambda: executor.error, 10, "the stream to close")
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
        await eventually(lambda: leader.state.nodes["w1"].health is Health.UP, 10, "w1 to be up")
        executor.finish(long, AttemptOutcome.SUCCEEDED, b"done")
        await eventually(lambda: long.token in executor.recorded, 10, "the acknowledgement")
        assert leader.state.tasks[long_id].result == b"done"
        await executor.detach()


async def test_new_leader_sends_running_attempts_on_reattach() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("w1", 101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, 10, "registration")
        await submit_task(leader, "a")
        await eventually(lambda: executor.started, 10, "assignment")
        (token,) = executor.started

        await leader.stop()
        new_leader = await cluster.leader()
        await eventually(lambda: executor.error, 10, "the old stream to close")
        executor.attach(new_leader)
        await eventually(lambda: executor.welcomed, 10, "the new welcome")
        assert [assignment.token for assignment in executor.desired] == [token]
        executor.finish(executor.desired[0], AttemptOutcome.SUCCEEDED)
        await eventually(lambda: token in executor.recorded, 10, "the acknowledgement")
        await executor.detach()


async def test_cancel_sends_stop_to_executor() -> None:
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

        executor.finish(assignment, AttemptOutcome.CANCELLED)
        await eventually(lambda: leader.state.tasks[task_id].state is TaskState.CANCELLED, 10, "cancellation")
        await executor.detach()


async def test_attach_is_rejected_for_wrong_store_or_on_follower() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        wrong_store = FakeExecutor("n1", 77).attach(leader)
        await eventually(lambda: wrong_store.error, 10, "the rejection")
        assert isinstance(wrong_store.error, WrongIdentity)

        misdirected = FakeExecutor("n1", 1).attach(follower)
        await eventually(lambda: misdirected.error, 10, "the rejection")
        assert isinstance(misdirected.error, NoLeader)


async def test_planner_cools_down_after_fruitless_probes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leadership, "PROBES_PER_COOLDOWN_MS", 1)
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", 1).attach(leader)
        await eventually(lambda: "n1" in leader.state.nodes, 10, "registration")
        specs = [TaskSpec("noop", require=(("rack", str(number)),)) for number in range(100)]
        await leader.node.propose([submission(f"r{n}", spec) for n, spec in enumerate(specs)], timeout=30)

        loop = asyncio.get_running_loop()
        last_plan = leader.leadership.last_plan
        initial_count = last_plan.plan_count
        start_s = loop.time()
        for number in range(30):
            await leader.node.propose([submission(f"more{number}", specs[0])], timeout=30)
        max_cooldown_s = leadership.LEASE_CHECK_MS / 1000
        assert last_plan.plan_count - initial_count <= 2 + (loop.time() - start_s) / max_cooldown_s

        await submit_task(leader, "a")
        await eventually(lambda: executor.started, 10, "assignment")
        await executor.detach()
