"""The node's main loop with the real Raft core: proposals, reads, loss of leadership, restarts.

Tests propose ``make_register()`` first, because a task is rejected until some node has registered its kind. The strings
passed to ``submit`` and ``propose_with_retry`` are request ids.
"""

from __future__ import annotations

import asyncio

import pytest

from raftd.errors import InvalidRequest, RaftdError, Unavailable
from raftd.scheduler.state.commands import Expire
from raftd.scheduler.state.replies import Accepted
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.proposals import make_register, make_submit, propose_with_retry, submit
from tests.support.waiting import eventually

WAIT_S = 20


async def test_concurrent_proposals_are_batched() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register()], timeout=10)
        last_index = leader.node.status().last_index
        replies = await asyncio.gather(*(submit(leader, f"r{i}") for i in range(500)))

        ids = [reply.first_task_id for reply in replies if isinstance(reply, Accepted)]
        assert len(set(ids)) == 500
        assert leader.node.status().last_index - last_index < 50
        await cluster.converge()


async def test_follower_rejects_proposals_and_serves_linearizable_reads() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        with pytest.raises(Unavailable):
            await submit(follower, "a")

        await leader.node.propose([make_register()], timeout=10)
        reply = await submit(leader, "b")
        assert isinstance(reply, Accepted)
        await follower.node.read_barrier(timeout=10)
        assert reply.first_task_id in follower.state.tasks

        # Only the leader hands out read indexes, and a follower's read barrier needs one.
        with pytest.raises(Unavailable):
            await follower.node.read_index(timeout=1)
        cluster.network.isolate(follower.store_id)
        with pytest.raises(Unavailable):
            await follower.node.read_barrier(timeout=1)


async def test_leader_tracks_which_followers_have_watchers() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)

        def is_watched() -> bool:
            return leader.raw.state.tracker.progress[follower.store_id].watched

        with follower.node.watch():
            with follower.node.watch():
                await eventually(is_watched, WAIT_S, "the leader to learn of the first watch")
            assert follower.raw.state.watched
        await eventually(lambda: not is_watched(), WAIT_S, "the leader to learn that the last watch closed")


async def test_acknowledged_tasks_survive_leader_failure() -> None:
    async with MemberCluster(3) as cluster:
        replies = [await propose_with_retry(cluster, f"r{i}") for i in range(5)]
        leader = await cluster.leader()
        await leader.stop()
        replies += [await propose_with_retry(cluster, f"s{i}") for i in range(5)]
        cluster.start(leader.store_id)
        await cluster.converge()

        ids = [reply.first_task_id for reply in replies if isinstance(reply, Accepted)]
        assert len(set(ids)) == 10
        for member in cluster.members:
            assert all(task_id in member.state.tasks for task_id in ids)


async def test_retry_after_failover_is_deduplicated() -> None:
    async with MemberCluster(3) as cluster:
        first = await propose_with_retry(cluster, "same")
        leader = await cluster.leader()
        cluster.network.isolate(leader.store_id)
        new_leader = await cluster.leader(exclude=leader.store_id)
        (retry,) = await new_leader.node.propose([make_submit("same")], timeout=10)

        assert isinstance(first, Accepted)
        assert isinstance(retry, Accepted)
        assert retry.duplicate
        assert retry.first_task_id == first.first_task_id


async def test_isolated_leader_steps_down_and_fails_requests() -> None:
    async with MemberCluster(3) as cluster:
        await propose_with_retry(cluster, "before")
        old_leader = await cluster.leader()
        cluster.network.isolate(old_leader.store_id)
        pending = asyncio.gather(
            submit(old_leader, "lost"), old_leader.node.read_barrier(timeout=10), return_exceptions=True
        )
        await eventually(
            lambda: old_leader.node.status().pending_reads, timeout_s=10, what="both requests to be pending"
        )

        new_leader = await cluster.leader(exclude=old_leader.store_id)
        await new_leader.node.propose([make_submit("kept")], timeout=10)
        write, read = await pending
        assert isinstance(write, RaftdError)
        assert isinstance(read, RaftdError)
        await eventually(lambda: not old_leader.node.is_leader, WAIT_S, "the old leader to step down")

        cluster.network.heal()
        await cluster.converge()
        assert old_leader.state.requests.get("kept") is not None
        assert old_leader.state.requests.get("lost") is None


async def test_tasks_survive_full_cluster_restart() -> None:
    async with MemberCluster(3) as cluster:
        replies = [await propose_with_retry(cluster, f"r{i}") for i in range(20)]
        for member in cluster.members:
            await member.stop()
        for store_id in cluster.voters:
            cluster.start(store_id)
        leader = await cluster.leader()
        for reply in replies:
            assert isinstance(reply, Accepted)
            assert reply.first_task_id in leader.state.tasks


async def test_unencodable_command_does_not_fail_its_batch() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register()], timeout=10)
        invalid = leader.node.propose([Expire(task_id=1 << 80)], timeout=10)  # exceeds 64 bits
        error, reply = await asyncio.gather(invalid, submit(leader, "good"), return_exceptions=True)
        assert isinstance(error, InvalidRequest)
        assert isinstance(reply, Accepted)


async def test_proposals_fail_without_quorum_and_recover_with_it() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        followers = [member for member in cluster.members if member is not leader]
        await leader.node.propose([make_register()], timeout=10)
        for member in followers:
            await member.stop()
        with pytest.raises(Unavailable):
            await leader.node.propose([make_submit("alone")], timeout=0.2)

        cluster.start(followers[0].store_id)
        assert isinstance(await propose_with_retry(cluster, "together"), Accepted)
