"""Cluster time advances while the cluster runs, even when it is idle.

While tasks are waiting, an idle leader persists the time in a log entry every ``TIMESTAMP_INTERVAL_MS``. Tests skip
ahead by adding to a member's ``clock.shift_ms``. Client leases, which the leader times, are tested here too.
"""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from raftd.errors import OutcomeUnknown
from raftd.leader.leases import ClientLeases
from raftd.node.clock import TIMESTAMP_INTERVAL_MS
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.proposals import make_register, make_submit
from tests.support.waiting import eventually

LATENCY_MS = 2_500
"""A follower's clock lags by the replication latency: milliseconds, or more on a busy machine."""


def has_reached(member: Member, time_ms: int) -> bool:
    return member.state.cluster_time_ms >= time_ms


async def test_idle_cluster_time_survives_restart() -> None:
    """If the only node restarts after half an hour, a delay of one hour must not start again."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register(), make_submit("a", delay_ms=3_600_000)], timeout=10)

        start_ms = leader.cluster_clock.now_ms()
        for interval in range(1, 11):
            leader.clock.shift_ms += TIMESTAMP_INTERVAL_MS
            due_ms = start_ms + interval * TIMESTAMP_INTERVAL_MS
            await eventually(partial(has_reached, leader, due_ms), timeout_s=10, what="a timestamp entry")

        await leader.stop()
        restarted = cluster.start(1)
        await cluster.leader()
        assert restarted.cluster_clock.now_ms() >= start_ms + 10 * TIMESTAMP_INTERVAL_MS


async def test_no_timestamp_entries_without_waiting_tasks() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        applied = leader.applier.last_applied
        leader.clock.shift_ms += TIMESTAMP_INTERVAL_MS
        # Run the node's loop, which would append a timestamp entry if one were due.
        await leader.node.read_barrier(timeout=10)
        assert leader.applier.last_applied == applied


def test_lower_client_timeout_does_not_shorten_granted_leases() -> None:
    """A client paces its keepalives by the timeout that it was last told, even while it has no tasks."""
    leases = ClientLeases()
    for client in ("busy", "idle"):
        leases.renew(client, now_ms=0, timeout_ms=60_000)
    expired = partial(leases.expired, timeout_ms=2_000)

    assert expired(["busy"], now_ms=1_000) == ()
    assert expired(["busy", "idle"], now_ms=5_000) == ()
    assert expired(["busy", "idle"], now_ms=15_000) == ()

    leases.renew("busy", now_ms=15_000, timeout_ms=2_000)
    assert expired(["busy", "idle"], now_ms=17_001) == ("busy",)
    assert expired(["idle"], now_ms=60_001) == ("idle",)


def test_client_lease_expires_after_timeout() -> None:
    leases = ClientLeases()
    expired = partial(leases.expired, timeout_ms=500)

    # A new leader gives each client the full timeout.
    # The list names the clients that have tasks.
    assert expired(["a", "b"], now_ms=1_000) == ()
    leases.renew("b", now_ms=1_400, timeout_ms=500)
    assert expired(["a", "b"], now_ms=1_500) == ()

    # A stall extends the leases, because the leader may not have read the renewals yet.
    leases.stalled(stall_ms=100)
    assert expired(["a", "b"], now_ms=1_600) == ()
    assert expired(["a", "b"], now_ms=1_601) == ("a",)

    # Client b is evicted while it has no tasks, and then gets a new lease.
    assert expired(["a"], now_ms=9_000) == ("a",)
    assert expired(["b"], now_ms=9_000) == ()


async def test_committing_old_leaders_entry_does_not_rewind_clock() -> None:
    """The old leader is partitioned with an entry that the next one commits seconds later."""
    async with MemberCluster(3) as cluster:
        old_leader = await cluster.leader()
        await old_leader.node.propose([make_register()], timeout=10)
        await cluster.converge()

        # The followers receive the entry, but their replies are lost, so it stays uncommitted.
        followers = [member for member in cluster.members if member is not old_leader]
        cluster.network.blocked_links |= {(member.store_id, old_leader.store_id) for member in followers}
        proposal = asyncio.create_task(old_leader.node.propose([make_submit("left over")], timeout=10))
        index = old_leader.node.status().last_index + 1
        await eventually(
            lambda: all(member.node.status().last_index >= index for member in followers),
            timeout_s=10,
            what="the entry",
        )

        # Three seconds pass before the next leader commits the entry with its old timestamp.
        cluster.network.isolate(old_leader.store_id)
        start_ms = old_leader.cluster_clock.now_ms()
        for member in cluster.members:
            member.clock.shift_ms += 3_000
        leader = await cluster.leader(exclude=old_leader.store_id)
        assert len(leader.state.tasks) == 1, "the new leader has committed the entry"
        assert leader.cluster_clock.now_ms() >= start_ms + 3_000 - LATENCY_MS
        with pytest.raises(OutcomeUnknown):
            await proposal
