"""How the leader assigns tasks to executors, renews their leases and handles their loss.

``MemberCluster(n)`` runs the members n1, n2, ... with store ids 1, 2, ...; w1 and w2 are not members. Leases and
elections time out only when a test says so. A ``FakeExecutor`` has one slot by default. On ``attach``, it sends its
Hello and heartbeat 1. It records the acknowledged heartbeats in ``renewals``, its assignments in ``started``, the
acknowledged reports in ``recorded``, and why its stream closed in ``error``.
"""

from __future__ import annotations

import asyncio

import pytest

from raftd.blobs.ref import NotEnoughReplicas, compute_ref
from raftd.errors import IncarnationLost, NoLeader, StaleStore, Unavailable, WrongIdentity
from raftd.leader import leadership
from raftd.scheduler.attach.messages import AttachDown, AttemptLease
from raftd.scheduler.state.commands import Cancel, SetSettings
from raftd.scheduler.state.model import AttemptOutcome, Health, TaskSpec, TaskState
from raftd.spec.limits import MAX_INLINE_RESULT_BYTES
from tests.raftd.leader.submissions import submit_task
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.scheduler.world import submission
from tests.support.waiting import eventually

WAIT_S = 10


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

        # The store recovers, and the executor resends its unacknowledged report.
        store.error = None
        executor.finish(attempts[large], AttemptOutcome.SUCCEEDED, bytes(limit + 1))
        await eventually(lambda: attempts[large].token in executor.recorded, WAIT_S, "the large result")
        ref = compute_ref(bytes(limit + 1))
        assert leader.state.tasks[large].result == ref
        assert store.blobs[ref.digest] == bytes(limit + 1)
        record = leader.state.blob(ref.digest)
        assert record is not None
        assert record.locations == ("n1", "n2")  # what the fake store always reports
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
        leader.time_out()  # the leader steps down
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

        # The lost incarnation cannot attach again.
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
        assert remaining_ms > 30_000  # most of its 60 s, even on a slow machine

        # With a renewal on its old stream, the node would continue the short attempt, which can start elsewhere.
        executor.heartbeat(sequence=3)
        await eventually(lambda: executor.error, WAIT_S, "the stream to close")
        assert isinstance(executor.error, Unavailable)
        assert 3 not in executor.renewals

        # A new leader does not know when the lease began, and waits for its whole length.
        leader.leadership.begin(leader.node.status().term)  # resets the leases, as after an election
        remaining_ms = leader.leadership.leases.attempt_ttl_ms(leader.state.tasks[long_id].attempts[-1])
        assert remaining_ms is not None
        assert remaining_ms > 55_000  # the 60 s of the attempt, not the 50 s of the node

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


async def test_attach_is_rejected_for_wrong_store() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        wrong_store = FakeExecutor("n1", store_id=77).attach(leader)
        await eventually(lambda: wrong_store.error, WAIT_S, "the rejection")
        assert isinstance(wrong_store.error, WrongIdentity)


async def test_follower_rejects_attach() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        misdirected = FakeExecutor("n1", store_id=1).attach(follower)
        await eventually(lambda: misdirected.error, WAIT_S, "the rejection")
        assert isinstance(misdirected.error, NoLeader)


async def test_planner_cools_down_after_fruitless_probes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Each task class that fits no node now costs 1 ms of cooldown, up to LEASE_CHECK_MS.
    monkeypatch.setattr(leadership, "PROBES_PER_COOLDOWN_MS", 1)
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", store_id=1).attach(leader)
        await eventually(lambda: "n1" in leader.state.nodes, WAIT_S, "registration")

        # 100 task classes, each requiring a label that no node has.
        specs = [TaskSpec("noop", require=(("rack", str(number)),)) for number in range(100)]
        await leader.node.propose([submission(f"r{n}", spec) for n, spec in enumerate(specs)], timeout=30)

        # Without a cooldown, each of these 30 entries would trigger a plan.
        loop = asyncio.get_running_loop()
        last_plan = leader.leadership.last_plan
        initial_count = last_plan.plan_count
        start_s = loop.time()
        for number in range(30):
            await leader.node.propose([submission(f"more{number}", specs[0])], timeout=30)
        max_cooldown_s = leadership.LEASE_CHECK_MS / 1000
        elapsed_cooldowns = (loop.time() - start_s) / max_cooldown_s
        # One plan per cooldown, plus one at either end of the interval.
        assert last_plan.plan_count - initial_count <= 2 + elapsed_cooldowns

        # A runnable task is still assigned.
        await submit_task(leader, "a")
        await eventually(lambda: executor.started, WAIT_S, "assignment")
        await executor.detach()


async def test_raised_lease_applies_without_a_new_leader() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        leader.set_lease(60_000)
        executor = FakeExecutor("w1", store_id=101).attach(leader)
        await eventually(lambda: executor.renewals, WAIT_S, "a renewal")
        task_id = await submit_task(leader, "a")
        await eventually(lambda: executor.started, WAIT_S, "assignment")

        messages: list[AttachDown] = []
        executor.on_message = messages.append
        await leader.node.propose([SetSettings((("lease_ms", 600_000),))], timeout=WAIT_S)
        await eventually(lambda: messages, WAIT_S, "a second Welcome")
        executor.heartbeat(2)
        await eventually(lambda: len(executor.renewals) == 2, WAIT_S, "another renewal")

        assert executor.error is None
        welcome = messages[0].welcome
        assert welcome is not None
        assert welcome.lease_ms == 600_000
        assert [assignment.task_id for assignment in welcome.desired] == [task_id]
        assert (leader.leadership.leases.ttl_ms("w1", 1) or 0) > 500_000
        await executor.detach()
