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
    RaftdError,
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
from tests.raftd.node.proposals import make_submit, register, submit
from tests.support.waiting import eventually


def later_term(member: Member) -> AppendEntriesReply:
    """Return a message that makes a leader step down as soon as its core handles it."""
    other = next(store_id for store_id in (1, 2, 3) if store_id != member.store_id)
    term = member.node.status().term + 1
    return AppendEntriesReply(sender=other, receiver=member.store_id, term=term, success=False)


async def test_a_read_in_the_turn_in_which_the_leadership_is_lost_is_refused() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()

        async def ask() -> int:
            # There is no await between the message and the read, so the main loop handles both in one iteration.
            leader.node.loop.deliver([later_term(leader)])
            return await leader.node.read_barrier(timeout=10)

        with pytest.raises(Unavailable):
            await ask()
        assert not leader.fatal
        await (await cluster.leader()).node.read_barrier(timeout=10)


async def test_a_proposal_in_the_turn_in_which_the_leadership_is_lost_is_not_appended() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        before = leader.node.status().last_index

        async def ask() -> object:
            leader.node.loop.deliver([later_term(leader)])
            return await leader.node.propose([make_submit("a")], timeout=10)

        with pytest.raises(Unavailable) as caught:
            await ask()
        assert not isinstance(caught.value, OutcomeUnknown)
        assert leader.node.status().last_index == before


async def test_a_stall_within_a_turn_does_not_expire_leases() -> None:
    """The process may be paused between reading the clock and checking the leases."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        leader.set_lease(30_000)
        executor = FakeExecutor("n1", 1)
        executor.keeps_beating = True
        executor.attach(leader)
        await eventually(lambda: executor.renewals, 10, "a renewal")

        def stop_for_a_minute(_index: int, _effects: Sequence[Effect]) -> None:
            leader.clock.shift_ms += 60_000

        leader.applier.on_effects(stop_for_a_minute)
        assert isinstance(await submit(leader, "a"), Accepted)
        beaten = len(executor.renewals)
        await eventually(lambda: len(executor.renewals) > beaten, 10, "the lease is renewed")
        assert leader.state.nodes["n1"].health is Health.UP
        await executor.detach()


async def test_a_leader_that_was_paused_for_longer_than_a_lease_follows_the_new_leader() -> None:
    async with MemberCluster(3) as cluster:
        old = await cluster.leader()
        old.set_lease(30_000)
        executor = FakeExecutor("w1", 101)
        executor.keeps_beating = True
        executor.attach(old)
        await eventually(lambda: executor.renewals, 10, "a renewal")
        # Simulate a paused process: it is cut off, and its clock jumps.
        cluster.wire.isolate(old.store_id)
        new = await cluster.leader(exclude=old.store_id)
        proposed = old.node.status().last_index
        old.clock.shift_ms += 60_000
        cluster.wire.heal()
        await eventually(lambda: not old.node.is_leader, 10, "it steps down")
        await eventually(lambda: old.node.leader == new.store_id, 10, "it follows")
        assert old.node.status().last_index >= proposed
        await cluster.converge()
        assert new.state.nodes["w1"].health is Health.UP
        await executor.detach()


async def test_shutdown_answers_all_callers_that_wait_for_a_quorum() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        cluster.wire.isolate(leader.store_id)
        waiting = [
            asyncio.create_task(leader.node.propose([make_submit("a")], timeout=50)),
            asyncio.create_task(leader.node.read_barrier(timeout=50)),
        ]
        await eventually(lambda: leader.node.status().pending_reads, 10, "both calls are waiting")
        stopping = asyncio.create_task(leader.stop())
        write, read = await asyncio.wait_for(asyncio.gather(*waiting, return_exceptions=True), 30)
        await stopping
        assert isinstance(write, OutcomeUnknown)
        assert isinstance(read, ShuttingDown)
        with pytest.raises(ShuttingDown):
            await leader.node.propose([make_submit("b")], timeout=1)


async def test_a_cancelled_caller_does_not_affect_others_in_the_same_entry() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([register()], timeout=10)
        gone = asyncio.create_task(submit(leader, "gone"))
        stays = asyncio.create_task(submit(leader, "stays"))
        log_end = leader.node.status().last_index
        await eventually(lambda: leader.node.status().last_index > log_end, 10, "they are appended")
        gone.cancel()
        reply = await stays
        assert isinstance(reply, Accepted)
        assert reply.first_task_id in leader.state.tasks
        assert isinstance(await submit(leader, "next"), Accepted)


async def test_a_proposal_that_was_not_appended_has_a_known_outcome() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        with pytest.raises(DeadlineExceeded):
            await leader.node.propose([make_submit("late")], timeout=0)
        await leader.node.read_barrier(timeout=10)
        assert leader.state.requests.get("late") is None


async def test_only_the_proposal_that_is_too_large_is_refused() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([register()], timeout=10)
        # The size is wrong on purpose, so that both commands would be put into one entry.
        large = leader.node.propose(
            [Cancel(task_id=1, reason=Reason("test", text="x" * (5 << 20)))], timeout=10, size_bytes=1
        )
        wrong, good = await asyncio.gather(large, submit(leader, "good"), return_exceptions=True)
        assert isinstance(wrong, PayloadTooLarge)
        assert isinstance(good, Accepted)


async def test_reads_of_an_earlier_term_of_leadership_fail() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        cluster.wire.isolate(leader.store_id)
        reading = asyncio.create_task(leader.node.read_barrier(timeout=30))
        await eventually(lambda: leader.node.status().pending_reads, 10, "the read waits")
        leader.time_out()
        await eventually(lambda: not leader.node.is_leader, 20, "leadership is lost")
        (answer,) = await asyncio.gather(reading, return_exceptions=True)
        assert isinstance(answer, RaftdError)
        cluster.wire.heal()
        await cluster.leader()
        await cluster.converge()


async def test_a_restarted_leader_reads_only_what_it_has_applied() -> None:
    """A single node leads at once, before it has applied its log. So a read must wait until the log is applied."""
    async with MemberCluster(1) as cluster:
        first = await cluster.leader()
        await first.node.propose([register()], timeout=10)
        replies = [await submit(first, f"r{number}") for number in range(50)]
        await first.stop()
        again = cluster.start(1)
        await eventually(lambda: again.node.is_leader, 20, "it leads again")
        await again.node.read_barrier(timeout=10)
        for reply in replies:
            assert isinstance(reply, Accepted)
            assert reply.first_task_id in again.state.tasks


async def test_long_applies_are_interrupted_for_other_work() -> None:
    """A small entry can contain an array of 10,000 tasks. Applying twenty of them must not cause an election."""
    async with MemberCluster(1) as cluster:
        first = await cluster.leader()
        await first.node.propose([register()], timeout=10)
        for number in range(10):
            await submit(first, f"r{number}")
        await first.stop()
        again = cluster.start(1)
        ran = 0
        seen: list[int] = []

        def takes_long(_index: int, _effects: Sequence[Effect]) -> None:
            again.clock.shift_ms += 100
            seen.append(ran)

        async def others() -> None:
            nonlocal ran
            while True:
                ran += 1
                await asyncio.sleep(0)

        again.applier.on_effects(takes_long)
        running = asyncio.create_task(others())
        await eventually(lambda: again.node.is_leader, 20, "it leads again")
        running.cancel()
        assert len(seen) >= 11
        assert len(set(seen)) == len(seen)


async def test_a_refused_plan_is_not_repeated_in_every_turn() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        executor = FakeExecutor("n1", 1).attach(leader)
        await eventually(lambda: "n1" in leader.state.nodes, 10, "registration")
        assert isinstance(await submit(leader, "a"), Accepted)
        await eventually(lambda: executor.started, 10, "the assignment")
        leader.leadership.plan(leader.clock.monotonic_ms())
        leader.leadership.on_settled((), Unavailable("refused"))
        assert not leader.leadership.plan(leader.clock.monotonic_ms())
        await executor.detach()


# --- a flood -------------------------------------------------------------------------------------------------------


@pytest.mark.ci
async def test_the_end_of_an_attempt_does_not_wait_for_earlier_submissions() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        term = leader.node.status().term
        flood = [
            asyncio.create_task(
                leader.node.propose([make_submit(f"f{call}-{n}") for n in range(500)], timeout=120)
            )
            for call in range(60)
        ]
        await asyncio.sleep(0)  # now all these calls are in the queue
        await leader.node.propose([NodeLost("nobody", 1)], timeout=60)
        answered = sum(call.done() for call in flood)
        assert answered < len(flood) // 2, f"{answered} of {len(flood)} calls were answered before it"
        await asyncio.gather(*flood)
        assert leader.node.status().term == term, "no election"


async def test_a_busy_loop_is_not_taken_for_a_slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk has finished the write, but the event loop was busy and has not processed the notification yet."""
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        leader.disk_failover.detects_stalls = True
        note_durable, submit_write = leader.node.loop.durable, leader.storage.submit
        written = threading.Event()

        def durable(number: int) -> None:
            note_durable(number)
            written.set()

        def block_until_written(*write: Any, **options: Any) -> None:
            written.clear()
            submit_write(*write, **options)
            leader.node.loop.wake()  # begin the next iteration before the disk has finished
            assert written.wait(20), "the disk is slow"
            leader.clock.shift_ms += 2 * STALL_MS

        monkeypatch.setattr(leader.node.loop, "durable", durable)
        monkeypatch.setattr(leader.storage, "submit", block_until_written)
        await leader.node.propose([make_submit("x")], timeout=60)
        assert not leader.raw.status().transfer_target
        assert leader.node.is_leader


async def test_submissions_are_refused_before_upkeep_if_much_data_is_uncommitted() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        quota = leader.raw.state.quota
        used = quota.limit_bytes * 4 // 5
        quota.bytes += used
        with pytest.raises(TooManyUncommitted, match=str(quota.limit_bytes * 3 // 4)) as refused:
            await leader.node.propose([make_submit("one")], timeout=10)
        assert refused.value.retryable
        (reply,) = await leader.node.propose([NodeLost("nobody", 1)], timeout=10)
        assert isinstance(reply, Rejection)
        quota.bytes -= used
        await leader.node.propose([make_submit("one")], timeout=10)


async def test_a_node_that_lost_acknowledged_entries_informs_the_leader_and_ends() -> None:
    async with MemberCluster(3) as cluster:
        for member in cluster.members[1:]:
            await member.stop()
        (victim,) = cluster.members
        sent: list[Message] = []

        def keep(messages: Sequence[Message]) -> None:
            sent.extend(messages)

        cluster.wire.send = keep  # type: ignore[method-assign]  # the other members are stopped
        # According to this heartbeat, the node has acknowledged entry 7. But its log does not contain that entry.
        victim.node.loop.deliver([AppendEntries(2, 1, 99, 7, 5, (), 7, heartbeat=True)])
        await eventually(lambda: victim.fatal, 10, "the node to end")
        assert isinstance(victim.fatal.pop(), LostEntries)
        [told] = [message for message in sent if isinstance(message, AppendEntriesReply)]
        assert (told.receiver, told.lost_entries) == (2, True)


async def test_a_leader_sends_heartbeats_at_once_after_a_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stall does not count as time. But the followers have heard nothing meanwhile, and may soon campaign."""
    async with MemberCluster(3, tick_ms=100) as cluster:
        leader = await cluster.leader()
        sent: list[Message] = []
        send = cluster.wire.send

        def record(messages: Sequence[Message]) -> None:
            sent.extend(messages)
            send(messages)

        leader.raw.state.heartbeat_elapsed = -1_000  # no heartbeat is due for a long time
        leader.clock.shift_ms += 10_000
        monkeypatch.setattr(cluster.wire, "send", record)
        leader.node.loop.wake()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        beats = [one for one in sent if isinstance(one, AppendEntries) and one.heartbeat]
        assert {one.receiver for one in beats} == {1, 2, 3} - {leader.store_id}


async def test_time_that_passed_before_a_message_arrived_does_not_count_after_it() -> None:
    """A follower sleeps for some ticks, and a message of the leader wakes it.

    If it counted these ticks after the message, it would campaign too early, although the leader is alive.
    """
    tick_ms = 1_000_000  # no tick passes unless the test moves the clock
    async with MemberCluster(3, tick_ms=tick_ms) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        await leader.node.propose([register(), make_submit("a")], timeout=10)
        status = leader.node.status()
        await eventually(lambda: follower.node.status().last_index >= status.last_index, 10, "the entry")
        slept = follower.raw.quiet_ticks()
        assert slept > 0
        follower.clock.shift_ms += slept * tick_ms
        # Deliver directly: any later message or wakeup would hide a miscounted sleep.
        term, receiver = status.term, follower.raw.state.id
        heartbeat = AppendEntries(status.id, receiver, term, status.last_index, term, (), 0, heartbeat=True)
        follower.node.loop.deliver([heartbeat])
        await asyncio.sleep(0)
        assert follower.raw.state.election_elapsed == 0
