"""The node's main loop with the real Raft core: proposals, reads, loss of leadership, restarts."""

from __future__ import annotations

import asyncio

import pytest

from raftd.errors import InvalidRequest, RaftdError, Unavailable
from raftd.scheduler.state.commands import Expire
from raftd.scheduler.state.replies import Accepted
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.proposals import make_submit, propose_with_retry, register, submit
from tests.support.waiting import eventually


async def test_one_node_accepts_a_task() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([register()], timeout=10)
        reply = await submit(leader, "a")
        assert isinstance(reply, Accepted)
        assert reply.first_task_id in leader.state.tasks


async def test_simultaneous_proposals_share_entries_and_each_caller_gets_its_reply() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([register()], timeout=10)
        before = leader.node.status().last_index
        replies = await asyncio.gather(*(submit(leader, f"r{i}") for i in range(500)))
        ids = [reply.first_task_id for reply in replies if isinstance(reply, Accepted)]
        assert len(set(ids)) == 500
        assert leader.node.status().last_index - before < 50
        await cluster.converge()


async def test_a_follower_refuses_proposals_and_answers_reads() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        with pytest.raises(Unavailable):
            await submit(follower, "a")
        await leader.node.propose([register()], timeout=10)
        reply = await submit(leader, "b")
        assert isinstance(reply, Accepted)
        await follower.node.read_barrier(timeout=10)
        fresh = reply.first_task_id in follower.state.tasks
        assert fresh, "a read contains everything that was acknowledged before it"
        with pytest.raises(Unavailable):
            await follower.node.read_index(timeout=1)
        cluster.wire.isolate(follower.store_id)
        with pytest.raises(Unavailable):
            await follower.node.read_barrier(timeout=1)


async def test_a_leader_knows_on_which_nodes_clients_wait_for_changes() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)

        def watched() -> bool:
            return leader.raw.state.tracker.progress[follower.store_id].watched

        with follower.node.watch():
            with follower.node.watch():
                await eventually(watched, 20, "the leader to learn of the first watch")
            assert follower.raw.state.watched
        await eventually(lambda: not watched(), 20, "the leader to learn that there is no watch any more")


async def test_acknowledged_tasks_survive_the_loss_of_the_leader() -> None:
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


async def test_a_request_repeated_after_a_failover_creates_one_task() -> None:
    async with MemberCluster(3) as cluster:
        first = await propose_with_retry(cluster, "same")
        leader = await cluster.leader()
        cluster.wire.isolate(leader.store_id)
        other = await cluster.leader(exclude=leader.store_id)
        (again,) = await other.node.propose([make_submit("same")], timeout=10)
        assert isinstance(first, Accepted)
        assert isinstance(again, Accepted)
        assert again.duplicate
        assert again.first_task_id == first.first_task_id


async def test_an_isolated_leader_steps_down_and_confirms_nothing() -> None:
    async with MemberCluster(3) as cluster:
        await propose_with_retry(cluster, "before")
        old = await cluster.leader()
        cluster.wire.isolate(old.store_id)
        lost = asyncio.gather(submit(old, "lost"), old.node.read_barrier(timeout=10), return_exceptions=True)
        await eventually(lambda: old.node.status().pending_reads, 10, "both calls are waiting")
        new = await cluster.leader(exclude=old.store_id)
        await new.node.propose([make_submit("kept")], timeout=10)
        write, read = await lost
        assert isinstance(write, RaftdError)
        assert isinstance(read, RaftdError)
        await eventually(lambda: not old.node.is_leader, 20, "the old leader steps down")
        cluster.wire.heal()
        await cluster.converge()
        assert old.state.requests.get("kept") is not None
        assert old.state.requests.get("lost") is None


async def test_everything_restarts_from_its_log() -> None:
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


async def test_a_value_that_cannot_be_encoded_is_refused_without_other_effects() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([register()], timeout=10)
        bad = leader.node.propose([Expire(1 << 80)], timeout=10)
        wrong, good = await asyncio.gather(bad, submit(leader, "good"), return_exceptions=True)
        assert isinstance(wrong, InvalidRequest)
        assert isinstance(good, Accepted)


async def test_without_a_quorum_requests_fail_in_time_and_work_again_later() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        others = [member for member in cluster.members if member is not leader]
        await leader.node.propose([register()], timeout=10)
        for member in others:
            await member.stop()
        with pytest.raises(Unavailable):
            await leader.node.propose([make_submit("alone")], timeout=0.2)
        cluster.start(others[0].store_id)
        assert isinstance(await propose_with_retry(cluster, "together"), Accepted)
