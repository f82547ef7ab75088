"""Tests for races within one main loop iteration: step-downs, stalls, shutdown and cancellation."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from typing import Any

import pytest

from raftd.base.reasons import Reason
from raftd.errors import (
    DeadlineExceeded,
    OutcomeUnknown,
    PayloadTooLarge,
    ShuttingDown,
    TooManyUncommitted,
    Unavailable,
)
from raftd.node.role import STALL_MS
from raftd.raft.messages import AppendEntries, AppendEntriesReply, Message
from raftd.raft.types import LostEntries
from raftd.scheduler.state.commands import Cancel, NodeLost
from raftd.scheduler.state.model import Health
from raftd.scheduler.state.replies import Accepted, Effect, Rejection
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import make_register, make_submit, submit
from tests.support.waiting import eventually

WAIT_S = 10


def make_higher_term_message(member: Member) -> AppendEntriesReply:
    """Return a message that makes a leader step down as soon as its core handles it."""
    other = next(store_id for store_id in (1, 2, 3) if store_id != member.store_id)
    term = member.node.status().term + 1
    return AppendEntriesReply(sender=other, receiver=member.store_id, term=term, success=False)


async def test_read_racing_with_step_down_is_rejected() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()

        # Nothing yields between the message and the read, so the main loop handles both in one iteration.
        leader.node.loop.deliver([make_higher_term_message(leader)])
        with pytest.raises(Unavailable):
            await leader.node.read_barrier(timeout=10)
        assert not leader.fatal_errors

        new_leader = await cluster.leader()
        await new_leader.node.read_barrier(timeout=10)


async def test_proposal_racing_with_step_down_is_not_appended() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        last_index = leader.node.status().last_index

        leader.node.loop.deliver([make_higher_term_message(leader)])
        with pytest.raises(Unavailable) as exc_info:
            await leader.node.propose([make_submit("a")], timeout=10)
        assert not isinstance(exc_info.value, OutcomeUnknown)
        assert leader.node.status().last_index == last_index


async def test_stall_within_iteration_does_not_expire_leases() -> None:
    """The process may be paused between reading the clock and checking the leases."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        leader.set_lease(30_000)
        executor = FakeExecutor("n1", store_id=1)
        executor.auto_heartbeat = True
        executor.attach(leader)
        await eventually(lambda: executor.renewals, WAIT_S, "a renewal")

        def stall(_index: int, _effects: Sequence[Effect]) -> None:
            leader.clock.shift_ms += 60_000

        leader.applier.on_effects(stall)
        assert isinstance(await submit(leader, "a"), Accepted)
        renewal_count = len(executor.renewals)
        await eventually(lambda: len(executor.renewals) > renewal_count, WAIT_S, "another renewal")
        assert leader.state.nodes["n1"].health is Health.UP
        await executor.detach()


async def test_paused_leader_steps_down_without_expiring_leases() -> None:
    async with MemberCluster(3) as cluster:
        old_leader = await cluster.leader()
        old_leader.set_lease(30_000)
        executor = FakeExecutor("w1", store_id=101)
        executor.auto_heartbeat = True
        executor.attach(old_leader)
        await eventually(lambda: executor.renewals, WAIT_S, "a renewal")

        # Simulate a paused process: it is partitioned, and its clock jumps.
        cluster.network.isolate(old_leader.store_id)
        new_leader = await cluster.leader(exclude=old_leader.store_id)
        last_index = old_leader.node.status().last_index
        old_leader.clock.shift_ms += 60_000
        cluster.network.heal()

        await eventually(lambda: not old_leader.node.is_leader, WAIT_S, "the old leader to step down")
        await eventually(
            lambda: old_leader.node.leader == new_leader.store_id, WAIT_S, "the old leader to follow"
        )
        assert old_leader.node.status().last_index >= last_index
        await cluster.converge()
        assert new_leader.state.nodes["w1"].health is Health.UP
        await executor.detach()


async def test_shutdown_fails_requests_waiting_for_quorum() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        cluster.network.isolate(leader.store_id)
        requests = [
            asyncio.create_task(leader.node.propose([make_submit("a")], timeout=50)),
            asyncio.create_task(leader.node.read_barrier(timeout=50)),
        ]
        await eventually(lambda: leader.node.status().pending_reads, WAIT_S, "both requests to be pending")

        stopping = asyncio.create_task(leader.stop())
        write, read = await asyncio.wait_for(asyncio.gather(*requests, return_exceptions=True), timeout=30)
        await stopping
        assert isinstance(write, OutcomeUnknown)
        assert isinstance(read, ShuttingDown)
        with pytest.raises(ShuttingDown):
            await leader.node.propose([make_submit("b")], timeout=1)


async def test_cancelled_proposal_does_not_affect_its_batch() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register()], timeout=10)
        cancelled = asyncio.create_task(submit(leader, "cancelled"))
        surviving = asyncio.create_task(submit(leader, "surviving"))
        log_end = leader.node.status().last_index
        await eventually(lambda: leader.node.status().last_index > log_end, WAIT_S, "the append")

        cancelled.cancel()
        reply = await surviving
        assert isinstance(reply, Accepted)
        assert reply.first_task_id in leader.state.tasks
        assert isinstance(await submit(leader, "next"), Accepted)


async def test_proposal_expiring_before_append_has_no_effect() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        with pytest.raises(DeadlineExceeded):
            await leader.node.propose([make_submit("late")], timeout=0)
        await leader.node.read_barrier(timeout=10)
        assert leader.state.requests.get("late") is None


async def test_oversized_proposal_does_not_fail_its_batch() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register()], timeout=10)
        # The size is wrong on purpose, so that both commands would be put into one entry.
        large = leader.node.propose(
            [Cancel(task_id=1, reason=Reason("test", text="x" * (5 << 20)))], timeout=10, size_bytes=1
        )
        error, reply = await asyncio.gather(large, submit(leader, "good"), return_exceptions=True)
        assert isinstance(error, PayloadTooLarge)
        assert isinstance(reply, Accepted)


async def test_read_after_restart_waits_for_log_replay() -> None:
    """A sole voter elects itself immediately, before it has applied its log."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register()], timeout=10)
        replies = [await submit(leader, f"r{number}") for number in range(50)]
        await leader.stop()

        restarted = cluster.start(1)
        await eventually(lambda: restarted.node.is_leader, timeout_s=20, what="reelection")
        await restarted.node.read_barrier(timeout=10)
        for reply in replies:
            assert isinstance(reply, Accepted)
            assert reply.first_task_id in restarted.state.tasks


async def test_slow_applies_yield_to_event_loop() -> None:
    """A small entry can contain an array of 10,000 tasks. Applying twenty of them must not cause an election."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register()], timeout=10)
        for number in range(10):
            await submit(leader, f"r{number}")
        await leader.stop()

        restarted = cluster.start(1)
        iteration = 0
        apply_iterations: list[int] = []

        def apply_slowly(_index: int, _effects: Sequence[Effect]) -> None:
            restarted.clock.shift_ms += 100
            apply_iterations.append(iteration)

        async def count_iterations() -> None:
            nonlocal iteration
            while True:
                iteration += 1
                await asyncio.sleep(0)

        restarted.applier.on_effects(apply_slowly)
        counter = asyncio.create_task(count_iterations())
        await eventually(lambda: restarted.node.is_leader, timeout_s=20, what="reelection")
        counter.cancel()
        assert len(apply_iterations) >= 11  # the registration and ten submissions
        assert len(set(apply_iterations)) == len(apply_iterations)


async def test_rejected_plan_is_not_retried_immediately() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", store_id=1).attach(leader)
        await eventually(lambda: "n1" in leader.state.nodes, WAIT_S, "registration")
        assert isinstance(await submit(leader, "a"), Accepted)
        await eventually(lambda: executor.started, WAIT_S, "the assignment")

        leader.leadership.plan(leader.clock.monotonic_ms())
        leader.leadership.on_settled((), Unavailable("rejected"))
        assert not leader.leadership.plan(leader.clock.monotonic_ms())
        await executor.detach()


@pytest.mark.ci
async def test_internal_command_overtakes_queued_submissions() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        term = leader.node.status().term
        flood = []
        for batch in range(60):
            commands = [make_submit(f"f{batch}-{number}") for number in range(500)]
            flood.append(asyncio.create_task(leader.node.propose(commands, timeout=120)))
        await asyncio.sleep(0)  # now all these calls are in the queue

        await leader.node.propose([NodeLost("nobody", incarnation=1)], timeout=60)
        completed = sum(call.done() for call in flood)
        assert completed < len(flood) // 2, f"{completed} of {len(flood)} submissions completed first"
        await asyncio.gather(*flood)
        assert leader.node.status().term == term, "no election"


async def test_busy_loop_is_not_mistaken_for_slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk has finished the write, but the event loop was busy and has not processed the notification yet."""
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        leader.disk_failover.detects_stalls = True
        original_durable = leader.node.loop.durable
        original_submit = leader.storage.submit
        written = threading.Event()

        def durable(number: int) -> None:
            original_durable(number)
            written.set()

        def block_until_written(*args: Any, **kwargs: Any) -> None:
            written.clear()
            original_submit(*args, **kwargs)
            leader.node.loop.wake()  # begin the next iteration before the disk has finished
            assert written.wait(20), "the disk is slow"
            leader.clock.shift_ms += 2 * STALL_MS

        monkeypatch.setattr(leader.node.loop, "durable", durable)
        monkeypatch.setattr(leader.storage, "submit", block_until_written)
        await leader.node.propose([make_submit("x")], timeout=60)
        assert not leader.raw.status().transfer_target
        assert leader.node.is_leader


async def test_uncommitted_quota_reserves_space_for_internal_commands() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        quota = leader.raw.state.quota
        client_limit = quota.limit_bytes * 3 // 4
        used = quota.limit_bytes * 4 // 5
        quota.bytes += used
        with pytest.raises(TooManyUncommitted, match=str(client_limit)) as exc_info:
            await leader.node.propose([make_submit("one")], timeout=10)
        assert exc_info.value.retryable

        (reply,) = await leader.node.propose([NodeLost("nobody", incarnation=1)], timeout=10)
        assert isinstance(reply, Rejection)
        quota.bytes -= used
        await leader.node.propose([make_submit("one")], timeout=10)


async def test_node_with_lost_entries_notifies_leader_and_halts() -> None:
    async with MemberCluster(3) as cluster:
        for member in cluster.members[1:]:
            await member.stop()
        (victim,) = cluster.members
        sent: list[Message] = []

        def record(messages: Sequence[Message]) -> None:
            sent.extend(messages)

        cluster.network.send = record  # type: ignore[method-assign]  # the other members are stopped
        # According to this heartbeat, the node has acknowledged entry 7. But its log does not contain that entry.
        victim.node.loop.deliver(
            [
                AppendEntries(
                    sender=2,
                    receiver=1,
                    term=99,
                    prev_log_index=7,
                    prev_log_term=5,
                    entries=(),
                    leader_commit=7,
                    heartbeat=True,
                )
            ]
        )
        await eventually(lambda: victim.fatal_errors, WAIT_S, "a fatal error")
        assert isinstance(victim.fatal_errors.pop(), LostEntries)
        [reply] = [message for message in sent if isinstance(message, AppendEntriesReply)]
        assert reply.receiver == 2
        assert reply.lost_entries


async def test_leader_sends_heartbeats_immediately_after_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stall does not count as time. But the followers have heard nothing meanwhile, and may soon campaign."""
    async with MemberCluster(3, tick_ms=100) as cluster:
        leader = await cluster.leader()
        sent: list[Message] = []
        send = cluster.network.send

        def record(messages: Sequence[Message]) -> None:
            sent.extend(messages)
            send(messages)

        leader.raw.state.heartbeat_elapsed = -1_000  # no heartbeat is due for a long time
        leader.clock.shift_ms += 10_000
        monkeypatch.setattr(cluster.network, "send", record)
        leader.node.loop.wake()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        heartbeats = [message for message in sent if isinstance(message, AppendEntries) and message.heartbeat]
        assert {message.receiver for message in heartbeats} == {1, 2, 3} - {leader.store_id}


async def test_ticks_slept_before_heartbeat_do_not_advance_election_timer() -> None:
    """Counting them after the heartbeat would make the follower campaign too early."""
    tick_ms = 1_000_000  # no tick passes unless the test moves the clock
    async with MemberCluster(3, tick_ms=tick_ms) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        await leader.node.propose([make_register(), make_submit("a")], timeout=10)
        status = leader.node.status()
        await eventually(lambda: follower.node.status().last_index >= status.last_index, WAIT_S, "the entry")

        slept_ticks = follower.raw.quiet_ticks()
        assert slept_ticks > 0
        follower.clock.shift_ms += slept_ticks * tick_ms
        # Deliver directly: any later message or wakeup would hide a miscounted sleep.
        term = status.term
        receiver = follower.raw.state.id
        heartbeat = AppendEntries(
            sender=status.id,
            receiver=receiver,
            term=term,
            prev_log_index=status.last_index,
            prev_log_term=term,
            entries=(),
            leader_commit=0,
            heartbeat=True,
        )
        follower.node.loop.deliver([heartbeat])
        await asyncio.sleep(0)
        assert follower.raw.state.election_elapsed == 0
