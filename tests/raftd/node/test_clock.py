"""Cluster time advances while the cluster runs, even when it is idle."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from raftd.errors import OutcomeUnknown
from raftd.leader.leases import ClientLeases
from raftd.node.clock import TIMESTAMP_INTERVAL_MS
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.proposals import make_submit, register
from tests.support.waiting import eventually

LATENCY_MS = 1_000
"""A follower's clock lags by the replication latency: milliseconds, or more on a busy machine."""


def _is_stamped(member: Member, time_ms: int) -> bool:
    return member.state.cluster_time_ms >= time_ms


async def test_an_idle_cluster_keeps_its_time_over_a_restart() -> None:
    """If the only node restarts after half an hour, a delay of one hour must not start again."""
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([register(), make_submit("a", delay_ms=3_600_000)], timeout=10)
        began_ms = leader.cluster_clock.now_ms()
        for stamps in range(1, 11):
            leader.clock.shift_ms += TIMESTAMP_INTERVAL_MS
            due_ms = began_ms + stamps * TIMESTAMP_INTERVAL_MS
            await eventually(partial(_is_stamped, leader, due_ms), 10, "a stamp")
        await leader.stop()
        again = cluster.start(1)
        await cluster.leader()
        assert again.cluster_clock.now_ms() >= began_ms + 10 * TIMESTAMP_INTERVAL_MS


async def test_no_entries_are_written_for_the_time_if_no_task_needs_it() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        applied = leader.applier.last_applied
        leader.clock.shift_ms += TIMESTAMP_INTERVAL_MS
        await leader.node.read_barrier(timeout=10)
        assert leader.applier.last_applied == applied


def test_a_client_is_gone_when_it_has_been_silent_for_the_timeout() -> None:
    leases = ClientLeases()
    assert leases.expired(["a", "b"], 1_000, 500) == (), "a new leader gives each client the full time"
    leases.renew("b", 1_400)
    assert leases.expired(["a", "b"], 1_500, 500) == ()
    leases.stalled(100)
    assert leases.expired(["a", "b"], 1_600, 500) == (), "the leader may not have read the reports yet"
    assert leases.expired(["a", "b"], 1_601, 500) == ("a",)
    assert leases.expired(["a"], 9_000, 500) == ("a",)
    assert leases.expired(["b"], 9_000, 500) == (), "a client without tasks is forgotten"


async def test_a_new_leader_loses_no_time_over_an_entry_of_the_old_one() -> None:
    """The old leader is cut off with an entry that the next one commits seconds later."""
    async with MemberCluster(3) as cluster:
        old = await cluster.leader()
        await old.node.propose([register()], timeout=10)
        await cluster.converge()
        followers = [member for member in cluster.members if member is not old]
        cluster.wire.cut |= {(member.store_id, old.store_id) for member in followers}
        left_over = asyncio.create_task(old.node.propose([make_submit("left over")], timeout=10))
        index = old.node.status().last_index + 1
        await eventually(
            lambda: all(member.node.status().last_index >= index for member in followers), 10, "the entry"
        )
        cluster.wire.isolate(old.store_id)
        began_ms = old.cluster_clock.now_ms()
        for member in cluster.members:
            member.clock.shift_ms += 3_000
        leader = await cluster.leader(exclude=old.store_id)
        assert leader.state.tasks.get(1) is not None, "the new leader has committed the entry"
        assert leader.cluster_clock.now_ms() >= began_ms + 3_000 - LATENCY_MS
        with pytest.raises(OutcomeUnknown):
            await left_over
