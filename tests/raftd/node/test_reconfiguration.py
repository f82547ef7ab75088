"""Snapshots, membership changes, leadership transfers and full disks, with the real main loop and Raft core."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from raftd.base.config import NodeConfig
from raftd.errors import (
    ChangePending,
    DeadlineExceeded,
    DiskFull,
    InvalidChange,
    NameTaken,
    NodeNotFound,
    NoLeader,
    NotLeader,
    ShuttingDown,
    StorageError,
    StoreRemoved,
    TransferFailed,
    Unavailable,
)
from raftd.raft.types import HardState, Role, Snapshot
from raftd.scheduler.rules.request_ids import graph_digest, retry_digest
from raftd.scheduler.state.commands import (
    GraphTask,
    MembershipChange,
    MembershipChangeKind,
    Retry,
    SubmitGraph,
)
from raftd.scheduler.state.members import MemberStatus
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replies import Accepted
from raftd.storage.errors import CorruptStore, StorageFull
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.proposals import make_register, make_submit, propose_with_retry
from tests.raftd.node.snapshot_files import BytesReader
from tests.raftd.scheduler import invariants
from tests.support.waiting import eventually

WAIT_S = 20
FREQUENT_SNAPSHOTS = NodeConfig(
    Path(), snapshot_entries=10, snapshot_log_bytes=1 << 40, snapshot_catchup_entries=3
)


async def submit_many(cluster: MemberCluster, prefix: str, count: int) -> list[int]:
    """Submit this many tasks, each in its own log entry; return their ids."""
    ids = []
    for number in range(count):
        reply = await propose_with_retry(cluster, f"{prefix}{number}")
        assert isinstance(reply, Accepted)
        ids.append(reply.first_task_id)
    return ids


def has_tasks(member: Member, task_ids: list[int]) -> bool:
    """Return whether the member has every acknowledged task."""
    return all(task_id in member.state.tasks for task_id in task_ids)


def state_hashes(cluster: MemberCluster) -> set[str]:
    return {invariants.state_hash(member.state) for member in cluster.members}


# --- snapshots ----------------------------------------------------------------------------------------------------


async def test_snapshot_compacts_log_but_keeps_catchup_entries() -> None:
    async with MemberCluster(3, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        await submit_many(cluster, "r", count=25)
        await cluster.converge()

        def is_compacted(member: Member) -> bool:
            snapshot = member.files.newest
            if snapshot is None:
                return False
            return member.view.first_index == snapshot.index - FREQUENT_SNAPSHOTS.snapshot_catchup_entries + 1

        await eventually(
            lambda: all(map(is_compacted, cluster.members)), WAIT_S, "compaction on every member"
        )
        assert len(state_hashes(cluster)) == 1


async def test_node_restarts_from_snapshot_and_log_tail() -> None:
    async with MemberCluster(3, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        ids = await submit_many(cluster, "r", count=25)
        follower = next(member for member in cluster.members if not member.node.is_leader)
        await eventually(lambda: follower.view.first_index > 5, WAIT_S, "a compacted log")
        await follower.stop()
        ids += await submit_many(cluster, "s", count=2)

        restarted = cluster.start(follower.store_id)
        assert restarted.applier.last_applied > 5, "its log begins after its snapshot"
        await cluster.converge()
        assert has_tasks(restarted, ids)
        assert len(state_hashes(cluster)) == 1
        assert restarted.change_feed.page(from_index=1, limit=10).gap, (
            "a watch from before the snapshot gets a gap"
        )


@pytest.mark.parametrize("break_after", [None, 0], ids=["intact stream", "broken stream"])
async def test_lagging_follower_catches_up_by_snapshot(break_after: int | None) -> None:
    async with MemberCluster(3, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        await submit_many(cluster, "r", count=3)
        follower = next(member for member in cluster.members if not member.node.is_leader)
        await follower.stop()
        ids = await submit_many(cluster, "s", count=40)
        leader = await cluster.leader()
        await eventually(lambda: leader.view.first_index > 10, WAIT_S, "a compacted log")

        cluster.network.snapshot_transport.break_after = break_after
        restarted = cluster.start(follower.store_id)
        if break_after is not None:
            await eventually(lambda: len(cluster.network.snapshot_transport.sent) >= 2, WAIT_S, "a retry")
            cluster.network.snapshot_transport.break_after = None
        later_ids = await submit_many(cluster, "t", count=3)
        await cluster.converge()

        assert cluster.network.snapshot_transport.sent
        assert has_tasks(restarted, ids + later_ids)
        assert len(state_hashes(cluster)) == 1
        assert restarted.files.newest is not None
        # The restarted member may still be writing a snapshot.
        await eventually(
            lambda: all(file.finished or file.aborted for file in restarted.files.created),
            timeout_s=10,
            what="all snapshots to be closed",
        )


async def test_corrupt_snapshot_halts_sender() -> None:
    async with MemberCluster(3, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        await follower.stop()
        await submit_many(cluster, "s", count=30)
        await eventually(lambda: leader.view.first_index > 10, WAIT_S, "a compacted log")

        def open_corrupt(snapshot: Snapshot) -> BytesReader:
            raise CorruptStore("/data/snapshots/x", offset=7, detail="a block with a bad checksum")

        leader.files.open = open_corrupt  # type: ignore[method-assign]  # the disk returns corrupt data from now on
        cluster.start(follower.store_id)
        await eventually(lambda: bool(leader.fatal_errors), WAIT_S, "a fatal error")
        # Stop the retries, each of which would add another fatal error.
        await leader.snapshots.close()
        assert isinstance(leader.fatal_errors.pop(), CorruptStore)
        leader.fatal_errors.clear()


async def test_repeated_requests_return_the_same_snapshot() -> None:
    async with MemberCluster(1) as cluster:
        await submit_many(cluster, "r", count=4)
        leader = await cluster.leader()
        first, second = await asyncio.gather(
            leader.snapshots.take_snapshot(), leader.snapshots.take_snapshot()
        )
        assert first == second == await leader.snapshots.take_snapshot()
        assert first.index == leader.applier.last_applied
        assert leader.node.status().snapshot_index == first.index


async def test_snapshot_succeeds_after_disk_space_is_freed() -> None:
    async with MemberCluster(1, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        leader = await cluster.leader()
        leader.files.full = True
        await submit_many(cluster, "r", count=12)
        with pytest.raises(StorageError):
            await leader.snapshots.take_snapshot()
        assert leader.files.newest is None
        assert leader.view.first_index == 1, "only entries that a snapshot contains are compacted"

        leader.files.full = False
        # A snapshot that was begun before there was free space may still fail.
        await asyncio.gather(leader.snapshots.take_snapshot(), return_exceptions=True)
        snapshot = await leader.snapshots.take_snapshot()
        assert snapshot.index >= 12
        for file in leader.files.created:
            file_index = file.metadata[0]
            assert file.aborted or file_index == snapshot.index


async def test_snapshot_due_during_shutdown_is_taken_after_restart() -> None:
    """A node that is stopping takes no snapshots, but can still apply entries that a slow disk has just written."""
    async with MemberCluster(1, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        member = await cluster.leader()
        await member.snapshots.close()
        submitting = asyncio.ensure_future(submit_many(cluster, "r", count=25))
        await eventually(
            lambda: submitting.done() or bool(member.fatal_errors), WAIT_S, "completion or a fatal error"
        )
        assert not member.fatal_errors
        ids = await submitting
        assert member.files.newest is None
        with pytest.raises(ShuttingDown):
            await member.snapshots.take_snapshot()

        await member.stop()
        restarted = cluster.start(member.store_id)
        await cluster.converge()
        assert has_tasks(restarted, ids)
        await eventually(lambda: restarted.files.newest is not None, WAIT_S, "the snapshot")


# --- members ------------------------------------------------------------------------------------------------------


async def add_member(
    cluster: MemberCluster, store_id: int, *, learner: bool = False, replaces: str = ""
) -> Member:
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
        ids = await submit_many(cluster, "r", 30 if compacted else 3)
        await add_member(cluster, store_id=2)
        await wait_for_voters(cluster, "n1", "n2")
        ids += await submit_many(cluster, "s", count=3)
        await add_member(cluster, store_id=3)
        await wait_for_voters(cluster, "n1", "n2", "n3")
        await cluster.converge()
        assert len(state_hashes(cluster)) == 1

        for name in ("n1", "n2"):
            ids += await submit_many(cluster, name, count=3)
            leader = await cluster.leader()
            await leader.membership.remove(name, timeout=10)
        await wait_for_voters(cluster, "n3")

        last = await cluster.leader()
        assert last.name == "n3"
        ids += await submit_many(cluster, "t", count=3)
        assert has_tasks(last, ids)
        assert last.state.removed_stores == {1, 2}


async def test_explicit_learner_requires_manual_promotion() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        learner = await add_member(cluster, store_id=2, learner=True)
        await eventually(lambda: "n2" in member_statuses(learner), WAIT_S, "the learner to catch up")
        await submit_many(cluster, "r", count=3)
        assert member_statuses(leader)["n2"] is MemberStatus.LEARNER
        with pytest.raises(InvalidChange, match="learner n2 cannot be the leader"):
            await leader.membership.transfer("n2", timeout=10)

        await leader.membership.promote("n2", timeout=10)
        await wait_for_voters(cluster, "n1", "n2")
        with pytest.raises(InvalidChange):
            await leader.membership.promote("n2", timeout=10)
        with pytest.raises(NodeNotFound):
            await leader.membership.promote("n9", timeout=10)


async def test_leader_is_replaced_in_one_step() -> None:
    async with MemberCluster(3) as cluster:
        ids = await submit_many(cluster, "r", count=3)
        old = await cluster.leader()
        others = {f"n{store}" for store in cluster.voters} - {old.name}
        await add_member(cluster, store_id=7, replaces=old.name)
        await wait_for_voters(cluster, "n7", *others)
        new = await cluster.leader(exclude=old.store_id)
        assert old.store_id in new.state.removed_stores

        ids += await submit_many(cluster, "s", count=3)
        assert has_tasks(new, ids)


async def test_member_with_sole_blob_replica_is_not_replaced() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        old, other = {f"n{store}" for store in cluster.voters} - {leader.name}
        decommissioner = leader.decommissioner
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
                "n9", store_id=9, address="h:1", learner=False, replaces="n8", timeout=10
            )
        follower = next(member for member in cluster.members if member not in (leader, removed))
        with pytest.raises(NotLeader):
            await follower.membership.remove(leader.name, timeout=10)


async def test_change_rejected_before_append_has_no_effect() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await submit_many(cluster, "r", count=1)
        follower_id = next(member.store_id for member in cluster.members if member is not leader)
        before = member_statuses(leader)
        change = leader.node.change_membership
        removal = MembershipChange(MembershipChangeKind.REMOVE, follower_id)

        with pytest.raises(DeadlineExceeded):
            await change([removal], timeout=0)
        with pytest.raises(InvalidChange, match="already have these roles"):
            await change([MembershipChange(MembershipChangeKind.ADD_VOTER, follower_id)], timeout=60)
        with pytest.raises(InvalidChange, match="cannot encode"):
            await change(
                [MembershipChange(MembershipChangeKind.REMOVE, follower_id, replaces=2**64)], timeout=60
            )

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

        indexes = [result for result in results if isinstance(result, int)]
        assert indexes
        assert all(isinstance(result, int | ChangePending) for result in results)
        assert len([name for name in member_statuses(leader) if name in ("n6", "n7", "n8")]) == len(indexes)

        retry_index = await leader.membership.add(
            "n6", store_id=6, address="h:6", learner=True, replaces="", timeout=10
        )
        assert retry_index >= indexes[0], "a retry is idempotent"


# --- leadership transfer ------------------------------------------------------------------------------------------


async def test_leadership_transfers_to_named_or_any_voter() -> None:
    async with MemberCluster(3) as cluster:
        await submit_many(cluster, "r", count=3)
        leader = await cluster.leader()
        target = next(member for member in cluster.members if member is not leader)
        term = leader.node.status().term
        assert await leader.membership.transfer(target.name, timeout=10) == (target.name, term + 1)
        assert (await cluster.leader()).name == target.name

        # A transfer to the current leader changes nothing.
        assert await target.membership.transfer(target.name, timeout=10) == (target.name, term + 1)

        # Without a name, any other voter takes over.
        name, _ = await target.membership.transfer("", timeout=10)
        assert name != target.name
        with pytest.raises(NotLeader):
            await target.membership.transfer(name, timeout=10)


async def test_transfer_to_isolated_node_times_out() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        target = next(member for member in cluster.members if member is not leader)
        cluster.network.isolate(target.store_id)
        transfer = asyncio.create_task(leader.membership.transfer(target.name, timeout=10))
        await eventually(
            lambda: leader.node.status().transfer_target, timeout_s=10, what="the transfer to start"
        )
        leader.time_out_transfer()
        with pytest.raises(TransferFailed):
            await transfer

        cluster.network.heal()
        await submit_many(cluster, "r", count=2)
        with pytest.raises(NodeNotFound):
            await leader.membership.transfer("n9", timeout=10)


async def test_sole_voter_cannot_transfer_leadership() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        with pytest.raises(InvalidChange):
            await leader.membership.transfer("", timeout=10)
        await leader.membership.step_down(timeout=1)
        assert leader.node.is_leader


# --- a full disk --------------------------------------------------------------------------------------------------


async def test_full_leader_transfers_leadership_and_rejects_submissions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftd.node.role.RETRY_ELECTIONS", 1 << 20)
    async with MemberCluster(3) as cluster:
        await submit_many(cluster, "r", count=2)
        full_member = await cluster.leader()
        full_member.node.loop.storage_full(True)
        successor = await cluster.leader(exclude=full_member.store_id)
        await submit_many(cluster, "s", count=2)

        await successor.membership.transfer(full_member.name, timeout=10)
        await eventually(lambda: full_member.node.is_leader, timeout_s=10, what="the transfer back")
        graph = (GraphTask(TaskSpec(kind="noop")),)
        for command in (
            make_submit("x"),
            SubmitGraph(
                "g", graph_digest(name="", tasks=graph, max_failures=0), created_ms=0, name="", tasks=graph
            ),
            Retry(task_id=1, request_id="again", digest=retry_digest(1), created_ms=0),
        ):
            with pytest.raises(DiskFull):
                await full_member.node.propose([command], timeout=10)
        assert full_member.node.is_leader, "transfers between leaders with full disks would not help"

        full_member.node.loop.storage_full(False)
        await eventually(lambda: not full_member.node.loop.disk_full, timeout_s=10, what="free space")
        await full_member.node.propose([make_submit("x")], timeout=10)


async def test_leader_with_failing_writes_steps_down_and_recovers() -> None:
    async with MemberCluster(3) as cluster:
        ids = await submit_many(cluster, "r", count=2)
        old_leader = await cluster.leader()
        original_append = old_leader.directory.log.append

        def fail_append(hard_state: HardState | None, entries: Any, *, sync: bool) -> None:
            raise StorageFull("/log")

        old_leader.directory.log.append = fail_append  # type: ignore[method-assign]  # the disk is full
        # Force a write. The followers may or may not commit it before the transfer.
        with suppress(Unavailable):
            await old_leader.node.propose([make_submit("trigger")], timeout=10)
        new_leader = await cluster.leader(exclude=old_leader.store_id)
        assert old_leader.node.status().role is not Role.LEADER
        ids += await submit_many(cluster, "s", count=2)

        old_leader.directory.log.append = original_append  # type: ignore[method-assign]  # the disk has free space again
        await cluster.converge()
        assert has_tasks(new_leader, ids)
        assert len(state_hashes(cluster)) == 1


async def test_proposals_are_rejected_during_transfer() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register()], timeout=10)
        target = next(member for member in cluster.members if member is not leader)
        cluster.network.isolate(target.store_id)
        leader.node.transfer_leadership(target.store_id)
        with pytest.raises(Unavailable):
            await leader.node.propose([make_submit("a")], timeout=10)

        leader.time_out_transfer()
        reply = await propose_with_retry(cluster, "a")
        assert isinstance(reply, Accepted)
        assert not reply.duplicate
