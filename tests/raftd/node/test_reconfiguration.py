"""Membership changes, with the real main loop and Raft core.

`MemberCluster(3)` runs members n1 to n3, with store ids 1 to 3, on an in-memory network and disks. Election
timeouts, transfers and leases never expire on their own: `cluster.leader()` holds an election if needed.
`submit_many` writes one log entry per task and returns the task ids. `converge` waits until every member has applied
the whole log.
"""

from __future__ import annotations

import asyncio

import pytest

from raftd.errors import (
    ChangePending,
    DeadlineExceeded,
    InvalidChange,
    NameTaken,
    NodeNotFound,
    NoLeader,
    NotLeader,
    StoreRemoved,
)
from raftd.scheduler.state.commands import (
    MembershipChange,
    MembershipChangeKind,
)
from raftd.scheduler.state.members import MemberStatus
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.workload import FREQUENT_SNAPSHOTS, has_tasks, state_hashes, submit_many
from tests.support.waiting import eventually

WAIT_S = 20


async def add_member(
    cluster: MemberCluster, store_id: int, *, learner: bool = False, replaces: str = ""
) -> Member:
    """Start and add a member. Unless `learner` is set, the leader promotes it once it has caught up."""
    member = cluster.join(store_id)
    leader = await cluster.leader()
    await leader.membership.add(
        f"n{store_id}",
        store_id,
        f"127.0.0.1:{7000 + store_id}",
        learner=learner,
        replaces=replaces,
        timeout=10,
    )
    return member


def member_statuses(member: Member) -> dict[str, MemberStatus]:
    return {record.name: record.status for record in member.state.members}


async def wait_for_voters(cluster: MemberCluster, *names: str) -> None:
    """Wait until the voters are exactly these members, and each of them knows it."""

    def voters(member: Member) -> set[str]:
        return {record.name for record in member.state.members if record.status is not MemberStatus.LEARNER}

    def all_agree() -> bool:
        return all(voters(member) == set(names) for member in cluster.members if member.name in names)

    await eventually(all_agree, WAIT_S, f"the voters to be {names}")


@pytest.mark.parametrize("compacted", [False, True])
async def test_cluster_grows_to_three_and_shrinks_to_one(compacted: bool) -> None:
    async with MemberCluster(1, snapshot_config=FREQUENT_SNAPSHOTS if compacted else None) as cluster:
        ids = await submit_many(cluster, request_prefix="r", count=30 if compacted else 3)
        await add_member(cluster, store_id=2)
        await wait_for_voters(cluster, "n1", "n2")
        ids += await submit_many(cluster, request_prefix="s", count=3)
        await add_member(cluster, store_id=3)
        await wait_for_voters(cluster, "n1", "n2", "n3")
        await cluster.converge()
        assert len(state_hashes(cluster)) == 1

        for name in ("n1", "n2"):
            ids += await submit_many(cluster, request_prefix=name, count=3)
            leader = await cluster.leader()
            await leader.membership.remove(name, timeout=10)
        await wait_for_voters(cluster, "n3")

        last = await cluster.leader()
        assert last.name == "n3"
        ids += await submit_many(cluster, request_prefix="t", count=3)
        assert has_tasks(last, ids)
        assert last.state.removed_stores == {1, 2}


async def test_explicit_learner_requires_manual_promotion() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        learner = await add_member(cluster, store_id=2, learner=True)
        await eventually(lambda: "n2" in member_statuses(learner), WAIT_S, "the learner to catch up")
        await submit_many(cluster, request_prefix="r", count=3)
        assert member_statuses(leader)["n2"] is MemberStatus.LEARNER
        with pytest.raises(InvalidChange, match="learner n2 cannot be the leader"):
            await leader.membership.transfer("n2", timeout=10)

        await leader.membership.promote("n2", timeout=10)
        await wait_for_voters(cluster, "n1", "n2")
        with pytest.raises(InvalidChange):  # already a voter
            await leader.membership.promote("n2", timeout=10)
        with pytest.raises(NodeNotFound):
            await leader.membership.promote("n9", timeout=10)


async def test_leader_is_replaced_in_one_step() -> None:
    async with MemberCluster(3) as cluster:
        ids = await submit_many(cluster, request_prefix="r", count=3)
        old = await cluster.leader()
        others = {f"n{store}" for store in cluster.voters} - {old.name}
        await add_member(cluster, store_id=7, replaces=old.name)
        await wait_for_voters(cluster, "n7", *others)
        new = await cluster.leader(exclude=old.store_id)
        assert old.store_id in new.state.removed_stores

        ids += await submit_many(cluster, request_prefix="s", count=3)
        assert has_tasks(new, ids)


async def test_member_with_sole_blob_replica_is_not_replaced() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        old, other = {f"n{store}" for store in cluster.voters} - {leader.name}
        decommissioner = leader.decommissioner
        # The fake decommissioner now reports that only this node has some blob, and counts its refusals.
        decommissioner.sole_locations.add(old)
        await add_member(cluster, store_id=7, replaces=old)
        await eventually(lambda: decommissioner.rejected_count > 1, WAIT_S, "two promotion attempts")
        with pytest.raises(InvalidChange):
            await leader.membership.promote("n7", timeout=10)
        assert member_statuses(leader)[old] is MemberStatus.VOTER

        decommissioner.sole_locations.clear()
        await wait_for_voters(cluster, leader.name, other, "n7")


async def test_invalid_membership_changes_are_rejected() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        removed = next(member for member in cluster.members if member is not leader)
        await leader.membership.remove(removed.name, timeout=10)

        with pytest.raises(NodeNotFound):
            await leader.membership.remove(removed.name, timeout=10)
        with pytest.raises(StoreRemoved):
            await leader.membership.add(
                removed.name, removed.store_id, "h:1", learner=False, replaces="", timeout=10
            )
        with pytest.raises(NameTaken):
            await leader.membership.add(
                leader.name, store_id=9, address="h:1", learner=False, replaces="", timeout=10
            )
        with pytest.raises(NodeNotFound):
            await leader.membership.add(
                # The member to replace, n8, does not exist.
                "n9",
                store_id=9,
                address="h:1",
                learner=False,
                replaces="n8",
                timeout=10,
            )
        follower = next(member for member in cluster.members if member not in (leader, removed))
        with pytest.raises(NotLeader):
            await follower.membership.remove(leader.name, timeout=10)


async def test_change_rejected_before_append_has_no_effect() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await submit_many(cluster, request_prefix="r", count=1)
        follower_id = next(member.store_id for member in cluster.members if member is not leader)
        before = member_statuses(leader)
        change = leader.node.change_membership
        removal = MembershipChange(MembershipChangeKind.REMOVE, follower_id)

        with pytest.raises(DeadlineExceeded):
            await change([removal], timeout=0)
        with pytest.raises(InvalidChange, match="already have these roles"):
            await change([MembershipChange(MembershipChangeKind.ADD_VOTER, follower_id)], timeout=60)
        # A store id must fit in 64 bits.
        with pytest.raises(InvalidChange, match="cannot encode"):
            await change(
                [MembershipChange(MembershipChangeKind.REMOVE, follower_id, replaces=2**64)], timeout=60
            )

        # A transfer to an unreachable node stays pending.
        cluster.network.isolate(follower_id)
        leader.node.transfer_leadership(follower_id)
        with pytest.raises(NoLeader, match="transfer in progress"):
            await change([removal], timeout=60)
        assert member_statuses(leader) == before


async def test_concurrent_membership_changes_apply_one_at_a_time() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        results = await asyncio.gather(
            *(
                leader.membership.add(f"n{n}", n, f"h:{n}", learner=True, replaces="", timeout=10)
                for n in (6, 7, 8)
            ),
            return_exceptions=True,
        )

        # Each request either returned the log index of its change, or was rejected because another was pending.
        indexes = [result for result in results if isinstance(result, int)]
        assert indexes
        assert all(isinstance(result, int | ChangePending) for result in results)
        assert len([name for name in member_statuses(leader) if name in ("n6", "n7", "n8")]) == len(indexes)

        retry_index = await leader.membership.add(
            "n6", store_id=6, address="h:6", learner=True, replaces="", timeout=10
        )
        assert retry_index >= indexes[0], "a retry is idempotent"
