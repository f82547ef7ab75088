"""A paused or busy main loop must not expire leases, trigger elections or blame the disk.

`MemberCluster(3)` runs members n1 to n3, with store ids 1 to 3, on an in-memory network and disks. Election
timeouts, transfers and leases never expire on their own: `cluster.leader()` holds an election if needed.

Adding to `member.clock.shift_ms` makes that member's clock jump, as after a stall. `member.raw` is its Raft core. A
`FakeExecutor` registers a node when attached, and with `auto_heartbeat` keeps renewing its lease.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from typing import Any

import pytest

from raftd.node.role import STALL_MS
from raftd.raft.messages import AppendEntries, Message
from raftd.scheduler.state.model import Health
from raftd.scheduler.state.replies import Accepted, Effect
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import make_register, make_submit, submit
from tests.support.waiting import eventually

WAIT_S = 10
LEASE_MS = 30_000


async def test_stall_within_iteration_does_not_expire_leases() -> None:
    """The process may be paused between reading the clock and checking the leases."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        leader.set_lease(LEASE_MS)
        executor = FakeExecutor("n1", store_id=1)
        executor.auto_heartbeat = True
        executor.attach(leader)
        await eventually(lambda: executor.renewals, WAIT_S, "a renewal")

        def stall(_index: int, _effects: Sequence[Effect]) -> None:
            leader.clock.shift_ms += 2 * LEASE_MS

        # Applying the submission makes the clock jump in the middle of an iteration.
        leader.applier.on_effects(stall)
        assert isinstance(await submit(leader, "a"), Accepted)
        renewal_count = len(executor.renewals)
        await eventually(lambda: len(executor.renewals) > renewal_count, WAIT_S, "another renewal")
        assert leader.state.nodes["n1"].health is Health.UP
        await executor.detach()


async def test_paused_leader_steps_down_without_expiring_leases() -> None:
    async with MemberCluster(3) as cluster:
        old_leader = await cluster.leader()
        old_leader.set_lease(LEASE_MS)
        executor = FakeExecutor("w1", store_id=101)
        executor.auto_heartbeat = True
        executor.attach(old_leader)
        await eventually(lambda: executor.renewals, WAIT_S, "a renewal")

        # Simulate a paused process: it is partitioned, and its clock jumps.
        cluster.network.isolate(old_leader.store_id)
        new_leader = await cluster.leader(exclude=old_leader.store_id)
        last_index = old_leader.node.status().last_index
        old_leader.clock.shift_ms += 2 * LEASE_MS
        cluster.network.heal()

        await eventually(lambda: not old_leader.node.is_leader, WAIT_S, "the old leader to step down")
        await eventually(
            lambda: old_leader.node.leader == new_leader.store_id, WAIT_S, "the old leader to follow"
        )
        assert old_leader.node.status().last_index >= last_index
        await cluster.converge()
        assert new_leader.state.nodes["w1"].health is Health.UP
        await executor.detach()


async def test_slow_applies_yield_to_event_loop() -> None:
    """A small entry can contain an array of 10,000 tasks. Applying twenty of them must not cause an election."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register()], timeout=10)
        for number in range(10):
            await submit(leader, f"r{number}")
        await leader.stop()

        # The restart replays all these entries at once. Each appears to take 100 ms.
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
        # Each entry was applied in an event loop iteration of its own.
        assert len(set(apply_iterations)) == len(apply_iterations)


async def test_busy_loop_is_not_mistaken_for_slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk has finished the write, but the event loop was busy and has not processed the notification yet."""
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        leader.disk_failover.detects_stalls = True  # the test cluster ignores slow disks by default
        original_durable = leader.node.loop.durable
        original_submit = leader.storage.submit
        written = threading.Event()

        def durable(number: int) -> None:
            original_durable(number)
            written.set()

        def block_until_written(*args: Any, **kwargs: Any) -> None:
            # Block the event loop until the storage thread is done, and make that look like a long time.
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
        # Let the main loop wake up and run an iteration.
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

        # An idle loop sleeps through the ticks on which nothing is due, and counts them when it wakes.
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
