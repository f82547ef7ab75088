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

WAIT_S = 10


async def submit_task(member: Member, request_id: str) -> int:
    reply = await submit(member, request_id)
    assert isinstance(reply, Accepted)
    return reply.first_task_id


async def test_task_is_assigned_and_its_result_recorded() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n2", store_id=2).attach(leader)
        await eventually(lambda: "n2" in leader.state.nodes, WAIT_S, "registration")

        task_id = await submit_task(leader, "a")
        await eventually(lambda: executor.started, WAIT_S, "assignment")
        (assignment,) = executor.started.values()
        assert assignment.task_id == task_id

        executor.finish(assignment, AttemptOutcome.SUCCEEDED, b"done")
        await eventually(lambda: assignment.token in executor.recorded, WAIT_S, "the acknowledgement")
        assert leader.state.tasks[task_id].result == b"done"
        await executor.detach()


async def test_large_result_is_stored_as_blob_before_task_finishes() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        store = cluster.network.small_blobs
        executor = FakeExecutor("n2", store_id=2, slots=2).attach(leader)
        await eventually(lambda: "n2" in leader.state.nodes, WAIT_S, "registration")
        large = await submit_task(leader, "a")
        small = await submit_task(leader, "b")
        await eventually(lambda: len(executor.started) == 2, WAIT_S, "assignments")
        attempts = {assignment.task_id: assignment for assignment in executor.started.values()}

        # While blobs cannot be stored, only the inline result is recorded.
        store.error = NotEnoughReplicas("0" * 64, needed=2, locations=(), failures={})
        limit = MAX_INLINE_RESULT_BYTES
        executor.finish(attempts[large], AttemptOutcome.SUCCEEDED, bytes(limit + 1))
        executor.finish(attempts[small], AttemptOutcome.SUCCEEDED, bytes(limit))
        await eventually(lambda: attempts[small].token in executor.recorded, WAIT_S, "the small result")
        assert leader.state.tasks[large].state is TaskState.RUNNING

        store.error = None
        executor.finish(attempts[large], AttemptOutcome.SUCCEEDED, bytes(limit + 1))
        await eventually(lambda: attempts[large].token in executor.recorded, WAIT_S, "the large result")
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
        executor = FakeExecutor("n1", store_id=1).attach(leader)
        await eventually(lambda: 1 in executor.renewals, WAIT_S, "a renewal")

        cluster.network.isolate(leader.store_id)
        executor.heartbeat(sequence=2)
        await eventually(lambda: leader.node.status().pending_reads, WAIT_S, "the quorum check")
        leader.time_out()
        await eventually(lambda: executor.error, timeout_s=20, what="the stream to close")
        assert 2 not in executor.renewals
        assert isinstance(executor.error, NoLeader)


async def test_task_is_reassigned_after_lease_expires() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        first = FakeExecutor("w1", store_id=101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, WAIT_S, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: first.started, WAIT_S, "assignment")

        # The lease of w1 expires, and the task moves to w2.
        await first.detach()
        second = FakeExecutor("w2", store_id=102)
        second.auto_heartbeat = True
        second.attach(leader)
        leader.expire_lease("w1")
        await eventually(
            lambda: leader.state.nodes["w1"].health is Health.LOST, timeout_s=20, what="w1 to be lost"
        )
        await eventually(lambda: second.started, WAIT_S, "reassignment")
        task = leader.state.tasks[task_id]
        assert [attempt.node for attempt in task.attempts] == ["w1", "w2"]
        assert task.attempts[0].token < task.attempts[1].token
        assert task.failures == 0

        stale = first.attach(leader)
        await eventually(lambda: stale.error, WAIT_S, "the rejection")
        assert type(stale.error) is IncarnationLost

        # After w1 restarts, its old incarnation and its old attempt are both fenced off.
        (assignment,) = first.started.values()
        restarted = FakeExecutor("w1", store_id=101, incarnation=2)
        restarted.auto_heartbeat = True
        restarted.attach(leader)
        await eventually(lambda: leader.state.nodes["w1"].health is Health.UP, WAIT_S, "w1 to be up")
        stale = first.attach(leader)
        await eventually(lambda: stale.error, WAIT_S, "the rejection")
        assert isinstance(stale.error, StaleStore)
        restarted.finish(assignment, AttemptOutcome.SUCCEEDED, b"stale")
        await eventually(lambda: assignment.token in restarted.recorded, WAIT_S, "the acknowledgement")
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
        old = make_worker(store_id=101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, WAIT_S, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: old.started, WAIT_S, "assignment")
        (assignment,) = old.started.values()

        # The old worker stops cleanly, which frees its name.
        old.leave()
        old.finish(assignment, AttemptOutcome.SUCCEEDED)
        await eventually(lambda: leader.state.tasks[task_id].state is TaskState.SUCCEEDED, WAIT_S, "success")
        old.send(AttachUp(leaving=True, stopped=True))
        await eventually(lambda: old.error, WAIT_S, "the stream to close")
        assert type(old.error) is IncarnationLost
        assert leader.state.nodes["w1"].health_status == "stopped"

        new = make_worker(store_id=102).attach(leader)
        await eventually(lambda: new.renewals, WAIT_S, "a renewal for the new worker")
        assert leader.state.nodes["w1"].store_id == 102

        # The old worker cannot take the name back.
        restarted = make_worker(store_id=101, incarnation=2).attach(leader)
        await eventually(lambda: restarted.error, WAIT_S, "the rejection")
        assert type(restarted.error) is NameTaken
        assert f"store {102:016x} (this is store {101:016x})" in restarted.error.message
        await submit_task(leader, "b")
        await eventually(lambda: new.started, WAIT_S, "assignment to the new worker")
        assert new.error is None
        assert restarted.started == {}
        await new.detach()


async def test_temporary_worker_cannot_reuse_names_and_leaves_no_record() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        permanent = make_worker(store_id=101).attach(leader)
        permanent.send(AttachUp(leaving=True, stopped=True))
        await eventually(lambda: permanent.error, WAIT_S, "the stream to close")

        async def attach_and_stop(name: str) -> Exception | None:
            worker = make_worker(store_id=102)
            worker.hello = replace(worker.hello, name=name, temporary=True)
            worker.attach(leader).send(AttachUp(leaving=True, stopped=True))
            await eventually(lambda: worker.error, WAIT_S, "the stream to close")
            return worker.error

        assert type(await attach_and_stop("n1")) is NameTaken
        assert type(await attach_and_stop("w1")) is NameTaken
        assert type(await attach_and_stop("w2")) is IncarnationLost
        assert {name: node.store_id for name, node in leader.state.nodes.items()} == {"w1": 101}
        assert leader.sessions.since_contact_ms("w2") is None


async def test_worker_time_limit_is_updated_on_reattach() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        worker = make_worker(store_id=101)
        for remaining_ms in (7_200_000, 3_600_000):
            worker.hello = replace(worker.hello, remaining_ms=remaining_ms)
            worker.auto_heartbeat = False
            worker.renewals.clear()
            worker.attach(leader)
            await eventually(lambda: worker.renewals, WAIT_S, "a renewal")
            recorded_ms = leader.state.nodes["w1"].expires_at_ms - leader.state.cluster_time_ms
            assert remaining_ms / 2 < recorded_ms <= remaining_ms
            await worker.detach()


async def test_leaving_worker_with_running_task_keeps_its_lease() -> None:
    """The worker may not have killed the task yet."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        worker = make_worker(store_id=101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, WAIT_S, "registration")
        await submit_task(leader, "a")
        await eventually(lambda: worker.started, WAIT_S, "assignment")
        worker.leave()
        await worker.detach()
        remaining_ms = leader.leadership.leases.ttl_ms("w1", incarnation=1)
        assert remaining_ms is not None
        assert remaining_ms > 0


async def test_new_worker_can_reuse_name_only_after_lease_expires() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        old = make_worker(store_id=101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, WAIT_S, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: old.started, WAIT_S, "assignment")
        (assignment,) = old.started.values()
        await old.detach()
        detached_ms = leader.cluster_clock.now_ms()

        early = make_worker(store_id=102).attach(leader)
        await eventually(lambda: early.error, WAIT_S, "the rejection")
        assert type(early.error) is Unavailable, "the rejection must be retryable"

        leader.clock.shift_ms += 2_000
        leader.expire_lease("w1")
        await eventually(
            lambda: leader.state.nodes["w1"].health is Health.LOST, timeout_s=20, what="w1 to be lost"
        )
        new = make_worker(store_id=102).attach(leader)
        await eventually(lambda: new.started, WAIT_S, "the task on the new worker")
        lost_attempt, _ = leader.state.tasks[task_id].attempts
        tolerance_ms = 1_000  # half of the clock shift
        assert lost_attempt.finished_at_ms <= detached_ms + tolerance_ms, "should be the time of last contact"

        # Both workers have the same incarnation number, but the old one and its attempt are fenced off.
        stale = old.attach(leader)
        await eventually(lambda: stale.error, WAIT_S, "the rejection")
        assert type(stale.error) is NameTaken
        new.finish(assignment, AttemptOutcome.SUCCEEDED, b"stale")
        await eventually(lambda: assignment.token in new.recorded, WAIT_S, "the acknowledgement")
        assert leader.state.tasks[task_id].state is TaskState.RUNNING
        assert new.error is None
        await new.detach()


async def test_registration_race_for_one_name_has_one_winner() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        second = make_worker(store_id=102).attach(leader, hello_only=True)
        await eventually(lambda: second.welcomed, WAIT_S, "the welcome")

        # The first worker has sent its registration before, but it is applied only now.
        first = make_worker(store_id=101)
        await leader.node.propose([register_command(first.hello)], timeout=30)
        await submit_task(leader, "a")
        second.heartbeat(sequence=1)
        await eventually(lambda: second.error or second.renewals, WAIT_S, "a response")
        assert isinstance(second.error, Unavailable)

        first.attach(leader)
        await eventually(lambda: first.started, WAIT_S, "the task")
        assert second.started == {}
        await first.detach()


async def test_long_attempt_survives_node_lease_expiry() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        leader.set_lease(50_000)  # less than the lease of the long attempt
        executor = FakeExecutor("w1", store_id=101, slots=2).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, WAIT_S, "registration")
        long_id = await submit_task(leader, "long")
        await eventually(lambda: executor.started, WAIT_S, "assignment")
        (long,) = executor.started.values()

        # Ten minutes later, a second attempt starts. Only the first has its own lease.
        leader.state.advance_clock(leader.state.cluster_time_ms + 10 * 60_000)
        short_id = await submit_task(leader, "short")
        await eventually(lambda: len(executor.started) == 2, WAIT_S, "another assignment")
        executor.heartbeat(sequence=2)
        await eventually(lambda: 2 in executor.renewals, WAIT_S, "a renewal")
        assert executor.leases == (AttemptLease(long.token, lease_ms=60_000),)  # a tenth of its run time

        def is_unreachable() -> bool:
            return leader.state.nodes["w1"].health is Health.UNREACHABLE

        leader.expire_lease("w1")
        await eventually(is_unreachable, timeout_s=20, what="the node's lease to expire")
        assert leader.state.tasks[long_id].state is TaskState.RUNNING
        assert leader.state.tasks[short_id].state is TaskState.PENDING
        remaining_ms = leader.leadership.leases.attempt_ttl_ms(leader.state.tasks[long_id].attempts[-1])
        assert remaining_ms is not None
        assert remaining_ms > 30_000

        # With a renewal on its old stream, the node would continue the short attempt, which can start elsewhere.
        executor.heartbeat(sequence=3)
        await eventually(lambda: executor.error, WAIT_S, "the stream to close")
        assert isinstance(executor.error, Unavailable)
        assert 3 not in executor.renewals

        # A new leader does not know when the lease began, and waits for its whole length.
        leader.leadership.begin(leader.node.status().term)
        remaining_ms = leader.leadership.leases.attempt_ttl_ms(leader.state.tasks[long_id].attempts[-1])
        assert remaining_ms is not None
        assert remaining_ms > 55_000

        # The node reconnects and finishes the long attempt.
        executor.attach(leader)
        await eventually(lambda: executor.welcomed, WAIT_S, "the welcome")
        assert [assignment.token for assignment in executor.desired] == [long.token]
        await eventually(lambda: leader.state.nodes["w1"].health is Health.UP, WAIT_S, "w1 to be up")
        executor.finish(long, AttemptOutcome.SUCCEEDED, b"done")
        await eventually(lambda: long.token in executor.recorded, WAIT_S, "the acknowledgement")
        assert leader.state.tasks[long_id].result == b"done"
        await executor.detach()


async def test_new_leader_sends_running_attempts_on_reattach() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("w1", store_id=101).attach(leader)
        await eventually(lambda: "w1" in leader.state.nodes, WAIT_S, "registration")
        await submit_task(leader, "a")
        await eventually(lambda: executor.started, WAIT_S, "assignment")
        (token,) = executor.started

        await leader.stop()
        new_leader = await cluster.leader()
        await eventually(lambda: executor.error, WAIT_S, "the old stream to close")
        executor.attach(new_leader)
        await eventually(lambda: executor.welcomed, WAIT_S, "the new welcome")
        assert [assignment.token for assignment in executor.desired] == [token]
        executor.finish(executor.desired[0], AttemptOutcome.SUCCEEDED)
        await eventually(lambda: token in executor.recorded, WAIT_S, "the acknowledgement")
        await executor.detach()


async def test_cancel_sends_stop_to_executor() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", store_id=1).attach(leader)
        await eventually(lambda: "n1" in leader.state.nodes, WAIT_S, "registration")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: executor.started, WAIT_S, "assignment")

        await leader.node.propose([Cancel(task_id=task_id)], timeout=30)
        await eventually(lambda: executor.stopped, WAIT_S, "the stop")
        (assignment,) = executor.started.values()
        assert leader.state.tasks[task_id].state is TaskState.RUNNING

        executor.finish(assignment, AttemptOutcome.CANCELLED)
        await eventually(
            lambda: leader.state.tasks[task_id].state is TaskState.CANCELLED, WAIT_S, "cancellation"
        )
        await executor.detach()


async def test_attach_is_rejected_for_wrong_store_or_on_follower() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        wrong_store = FakeExecutor("n1", store_id=77).attach(leader)
        await eventually(lambda: wrong_store.error, WAIT_S, "the rejection")
        assert isinstance(wrong_store.error, WrongIdentity)

        misdirected = FakeExecutor("n1", store_id=1).attach(follower)
        await eventually(lambda: misdirected.error, WAIT_S, "the rejection")
        assert isinstance(misdirected.error, NoLeader)


async def test_planner_cools_down_after_fruitless_probes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leadership, "PROBES_PER_COOLDOWN_MS", 1)
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", store_id=1).attach(leader)
        await eventually(lambda: "n1" in leader.state.nodes, WAIT_S, "registration")
        specs = [TaskSpec("noop", require=(("rack", str(number)),)) for number in range(100)]
        await leader.node.propose([submission(f"r{n}", spec) for n, spec in enumerate(specs)], timeout=30)

        loop = asyncio.get_running_loop()
        last_plan = leader.leadership.last_plan
        initial_count = last_plan.plan_count
        start_s = loop.time()
        for number in range(30):
            await leader.node.propose([submission(f"more{number}", specs[0])], timeout=30)
        max_cooldown_s = leadership.LEASE_CHECK_MS / 1000
        elapsed_cooldowns = (loop.time() - start_s) / max_cooldown_s
        assert last_plan.plan_count - initial_count <= 2 + elapsed_cooldowns

        await submit_task(leader, "a")
        await eventually(lambda: executor.started, WAIT_S, "assignment")
        await executor.detach()
