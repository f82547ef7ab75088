"""Snapshots, membership changes, leadership transfers and full disks, with the real main loop and Raft core."""

from __future__ import annotations

import asyncio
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
from raftd.scheduler.rules.request_ids import graph_digest, request_digest, retry_digest
from raftd.scheduler.state.commands import (
    GraphTask,
    MembershipChange,
    MembershipChangeKind,
    Retry,
    Submit,
    SubmitGraph,
)
from raftd.scheduler.state.members import MemberStatus
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replies import Accepted
from raftd.storage.errors import CorruptStore, StorageFull
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.proposals import propose_with_retry, register
from tests.raftd.node.snapshot_files import BytesReader
from tests.raftd.scheduler import invariants
from tests.support.waiting import eventually

EAGER = NodeConfig(Path(), snapshot_entries=10, snapshot_log_bytes=1 << 40, snapshot_catchup_entries=3)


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


def hashes(cluster: MemberCluster) -> set[str]:
    return {invariants.state_hash(member.state) for member in cluster.members}


# --- snapshots ----------------------------------------------------------------------------------------------------


async def test_a_snapshot_compacts_the_log_except_for_its_last_entries() -> None:
    async with MemberCluster(3, snapshot_config=EAGER) as cluster:
        await submit_many(cluster, "r", 25)
        await cluster.converge()

        def compacted() -> bool:
            return all(
                (newest := member.files.newest) is not None
                and member.view.first_index == newest.index - EAGER.snapshot_catchup_entries + 1
                for member in cluster.members
            )

        await eventually(compacted, 20, "every log is compacted")
        assert len(hashes(cluster)) == 1


async def test_a_node_restarts_from_its_snapshot_and_the_rest_of_its_log() -> None:
    async with MemberCluster(3, snapshot_config=EAGER) as cluster:
        ids = await submit_many(cluster, "r", 25)
        follower = next(member for member in cluster.members if not member.node.is_leader)
        await eventually(lambda: follower.view.first_index > 5, 20, "a compacted log")
        await follower.stop()
        ids += await submit_many(cluster, "s", 2)
        again = cluster.start(follower.store_id)
        assert again.applier.last_applied > 5, "its log begins after its snapshot"
        await cluster.converge()
        assert has_tasks(again, ids)
        assert len(hashes(cluster)) == 1
        assert again.history.page(1, 10).gap, "a watch from before the snapshot gets a gap"


@pytest.mark.parametrize("break_after", [None, 0])
async def test_a_follower_that_lacks_compacted_entries_gets_a_snapshot(break_after: int | None) -> None:
    async with MemberCluster(3, snapshot_config=EAGER) as cluster:
        await submit_many(cluster, "r", 3)
        follower = next(member for member in cluster.members if not member.node.is_leader)
        await follower.stop()
        ids = await submit_many(cluster, "s", 40)
        leader = await cluster.leader()
        await eventually(lambda: leader.view.first_index > 10, 20, "a compacted log")
        cluster.wire.streams.break_after = break_after
        again = cluster.start(follower.store_id)
        if break_after is not None:
            await eventually(lambda: len(cluster.wire.streams.sent) >= 2, 20, "it is tried again")
            cluster.wire.streams.break_after = None
        more = await submit_many(cluster, "t", 3)
        await cluster.converge()
        assert cluster.wire.streams.sent
        assert has_tasks(again, ids + more)
        assert len(hashes(cluster)) == 1
        assert again.files.newest is not None
        # The restarted member may still be writing a snapshot.
        await eventually(
            lambda: all(file.finished or file.aborted for file in again.files.created),
            10,
            "all snapshots are closed",
        )


async def test_a_node_with_a_damaged_snapshot_stops_instead_of_sending_it() -> None:
    async with MemberCluster(3, snapshot_config=EAGER) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        await follower.stop()
        await submit_many(cluster, "s", 30)
        await eventually(lambda: leader.view.first_index > 10, 20, "a compacted log")

        def damaged(snapshot: Snapshot) -> BytesReader:
            raise CorruptStore("/data/snapshots/x", 7, "a block with a bad checksum")

        leader.files.open = damaged  # type: ignore[method-assign]  # the disk returns damaged data from now on
        cluster.start(follower.store_id)
        await eventually(lambda: bool(leader.fatal), 20, "the leader stops")
        # Otherwise the leader would read the damaged snapshot again and again, and fail each time.
        await leader.snapshots.close()
        assert isinstance(leader.fatal.pop(), CorruptStore)
        leader.fatal.clear()


async def test_repeated_requests_return_the_same_snapshot() -> None:
    async with MemberCluster(1) as cluster:
        await submit_many(cluster, "r", 4)
        leader = await cluster.leader()
        first, same = await asyncio.gather(leader.snapshots.take_snapshot(), leader.snapshots.take_snapshot())
        assert first == same == await leader.snapshots.take_snapshot()
        assert first.index == leader.applier.last_applied
        assert leader.node.status().snapshot_index == first.index


async def test_a_snapshot_that_cannot_be_written_is_tried_again() -> None:
    async with MemberCluster(1, snapshot_config=EAGER) as cluster:
        leader = await cluster.leader()
        leader.files.full = True
        await submit_many(cluster, "r", 12)
        with pytest.raises(StorageError):
            await leader.snapshots.take_snapshot()
        assert leader.files.newest is None
        assert leader.view.first_index == 1, "only entries that a snapshot contains are compacted"
        leader.files.full = False
        # A snapshot that was begun before there was free space may still fail.
        await asyncio.gather(leader.snapshots.take_snapshot(), return_exceptions=True)
        taken = await leader.snapshots.take_snapshot()
        assert taken.index >= 12
        assert all(file.aborted for file in leader.files.created if file.place[0] != taken.index)


async def test_a_snapshot_that_is_due_while_a_node_stops_is_taken_after_its_restart() -> None:
    """A node that is stopping takes no snapshots, but can still apply entries that a slow disk has just written."""
    async with MemberCluster(1, snapshot_config=EAGER) as cluster:
        member = await cluster.leader()
        await member.snapshots.close()
        submitting = asyncio.ensure_future(submit_many(cluster, "r", 25))
        await eventually(
            lambda: submitting.done() or bool(member.fatal),
            20,
            "the submissions are done, or the node has failed",
        )
        assert not member.fatal
        ids = await submitting
        assert member.files.newest is None
        with pytest.raises(ShuttingDown):
            await member.snapshots.take_snapshot()
        await member.stop()
        again = cluster.start(member.store_id)
        await cluster.converge()
        assert has_tasks(again, ids)
        await eventually(lambda: again.files.newest is not None, 20, "it takes the snapshot")


# --- members ------------------------------------------------------------------------------------------------------


async def add(cluster: MemberCluster, store_id: int, **options: Any) -> Member:
    member = cluster.join(store_id)
    leader = await cluster.leader()
    await leader.membership.add(
        f"n{store_id}",
        store_id,
        f"127.0.0.1:{7000 + store_id}",
        learner=options.get("learner", False),
        replaces=options.get("replaces", ""),
        timeout=10,
    )
    return member


def status(member: Member) -> dict[str, MemberStatus]:
    return {record.name: record.status for record in member.state.members}


async def wait_for_voters(cluster: MemberCluster, *names: str) -> None:
    """Wait until the voters are exactly these members, and each of them knows it."""

    def agreed() -> bool:
        return all(
            {name for name, where in status(member).items() if where is not MemberStatus.LEARNER}
            == set(names)
            for member in cluster.members
            if member.name in names
        )

    await eventually(agreed, 20, f"{names} vote")


@pytest.mark.parametrize("compacted", [False, True])
async def test_a_cluster_grows_from_one_to_three_and_shrinks_again(compacted: bool) -> None:
    async with MemberCluster(1, snapshot_config=EAGER if compacted else None) as cluster:
        ids = await submit_many(cluster, "r", 30 if compacted else 3)
        await add(cluster, 2)
        await wait_for_voters(cluster, "n1", "n2")
        ids += await submit_many(cluster, "s", 3)
        await add(cluster, 3)
        await wait_for_voters(cluster, "n1", "n2", "n3")
        await cluster.converge()
        assert len(hashes(cluster)) == 1
        for name in ("n1", "n2"):
            ids += await submit_many(cluster, name, 3)
            leader = await cluster.leader()
            await leader.membership.remove(name, timeout=10)
        await wait_for_voters(cluster, "n3")
        last = await cluster.leader()
        assert last.name == "n3"
        ids += await submit_many(cluster, "t", 3)
        assert has_tasks(last, ids)
        assert last.state.removed_stores == {1, 2}


async def test_a_learner_stays_one_until_it_is_promoted() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        learner = await add(cluster, 2, learner=True)
        await eventually(lambda: "n2" in status(learner), 20, "it has the log")
        await submit_many(cluster, "r", 3)
        assert status(leader)["n2"] is MemberStatus.LEARNER
        with pytest.raises(InvalidChange, match="learner n2 cannot be the leader"):
            await leader.membership.transfer("n2", timeout=10)
        await leader.membership.promote("n2", timeout=10)
        await wait_for_voters(cluster, "n1", "n2")
        with pytest.raises(InvalidChange):
            await leader.membership.promote("n2", timeout=10)
        with pytest.raises(NodeNotFound):
            await leader.membership.promote("n9", timeout=10)


async def test_a_voter_or_the_leader_is_replaced_in_one_step() -> None:
    async with MemberCluster(3) as cluster:
        ids = await submit_many(cluster, "r", 3)
        old = await cluster.leader()
        others = {f"n{store}" for store in cluster.voters} - {old.name}
        await add(cluster, 7, replaces=old.name)
        await wait_for_voters(cluster, "n7", *others)
        new = await cluster.leader(exclude=old.store_id)
        assert old.store_id in new.state.removed_stores
        ids += await submit_many(cluster, "s", 3)
        assert has_tasks(new, ids)


async def test_a_member_is_not_replaced_while_it_has_the_only_copy_of_a_blob() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        old, other = {f"n{store}" for store in cluster.voters} - {leader.name}
        upkeep = leader.decommissioner
        upkeep.sole_locations.add(old)
        await add(cluster, 7, replaces=old)
        await eventually(lambda: upkeep.rejected_count > 1, 20, "the leader tries to promote n7")
        with pytest.raises(InvalidChange):
            await leader.membership.promote("n7", timeout=10)
        assert status(leader)[old] is MemberStatus.VOTER
        upkeep.sole_locations.clear()
        await wait_for_voters(cluster, leader.name, other, "n7")


async def test_removed_stores_and_invalid_changes_are_refused() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        gone = next(member for member in cluster.members if member is not leader)
        await leader.membership.remove(gone.name, timeout=10)
        with pytest.raises(NodeNotFound):
            await leader.membership.remove(gone.name, timeout=10)
        with pytest.raises(StoreRemoved):
            await leader.membership.add(
                gone.name, gone.store_id, "h:1", learner=False, replaces="", timeout=10
            )
        with pytest.raises(NameTaken):
            await leader.membership.add(leader.name, 9, "h:1", learner=False, replaces="", timeout=10)
        with pytest.raises(NodeNotFound):
            await leader.membership.add("n9", 9, "h:1", learner=False, replaces="n8", timeout=10)
        follower = next(m for m in cluster.members if m not in (leader, gone))
        with pytest.raises(NotLeader):
            await follower.membership.remove(leader.name, timeout=10)


async def test_a_change_that_cannot_be_appended_is_refused_with_its_reason() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await submit_many(cluster, "r", 1)
        other = next(one.store_id for one in cluster.members if one is not leader)
        before, change = status(leader), leader.node.change_membership
        removal = MembershipChange(MembershipChangeKind.REMOVE, other)
        with pytest.raises(DeadlineExceeded):
            await change([removal], timeout=0)
        with pytest.raises(InvalidChange, match="already have these roles"):
            await change([MembershipChange(MembershipChangeKind.ADD_VOTER, other)], timeout=60)
        with pytest.raises(InvalidChange, match="cannot encode"):
            await change([MembershipChange(MembershipChangeKind.REMOVE, other, replaces=2**64)], timeout=60)
        cluster.wire.isolate(other)
        leader.node.transfer_leadership(other)
        with pytest.raises(NoLeader, match="transfer in progress"):
            await change([removal], timeout=60)
        assert status(leader) == before


async def test_a_second_membership_change_waits_for_the_first() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        results = await asyncio.gather(
            *(
                leader.membership.add(f"n{n}", n, f"h:{n}", learner=True, replaces="", timeout=10)
                for n in (6, 7, 8)
            ),
            return_exceptions=True,
        )
        done = [result for result in results if isinstance(result, int)]
        assert done
        assert all(isinstance(result, int | ChangePending) for result in results)
        assert len([name for name in status(leader) if name in ("n6", "n7", "n8")]) == len(done)
        repeated = await leader.membership.add("n6", 6, "h:6", learner=True, replaces="", timeout=10)
        assert repeated >= done[0], "a repeated request gets the lost answer"


# --- leadership transfer ------------------------------------------------------------------------------------------


async def test_the_leadership_is_transferred_to_a_given_or_any_voter() -> None:
    async with MemberCluster(3) as cluster:
        await submit_many(cluster, "r", 3)
        leader = await cluster.leader()
        target = next(member for member in cluster.members if member is not leader)
        term = leader.node.status().term
        assert await leader.membership.transfer(target.name, timeout=10) == (target.name, term + 1)
        assert (await cluster.leader()).name == target.name
        assert await target.membership.transfer(target.name, timeout=10) == (target.name, term + 1)
        name, _ = await target.membership.transfer("", timeout=10)
        assert name != target.name
        with pytest.raises(NotLeader):
            await target.membership.transfer(name, timeout=10)


async def test_a_transfer_to_an_isolated_node_fails_and_the_leader_continues() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        target = next(member for member in cluster.members if member is not leader)
        cluster.wire.isolate(target.store_id)
        transfer = asyncio.create_task(leader.membership.transfer(target.name, timeout=10))
        await eventually(lambda: leader.node.status().transfer_target, 10, "the transfer begins")
        leader.time_out_transfer()
        with pytest.raises(TransferFailed):
            await transfer
        cluster.wire.heal()
        await submit_many(cluster, "r", 2)
        with pytest.raises(NodeNotFound):
            await leader.membership.transfer("n9", timeout=10)


async def test_a_single_voter_cannot_transfer_the_leadership() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        with pytest.raises(InvalidChange):
            await leader.membership.transfer("", timeout=10)
        await leader.membership.step_down(1)
        assert leader.node.is_leader


# --- a full disk --------------------------------------------------------------------------------------------------


def make_submit(request_id: str) -> Submit:
    spec = TaskSpec(kind="noop")
    return Submit(request_id, request_digest(spec, None), 0, spec)


async def test_a_leader_with_a_full_disk_transfers_the_leadership_and_refuses_submissions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftd.node.role.RETRY_ELECTIONS", 1 << 20)
    async with MemberCluster(3) as cluster:
        await submit_many(cluster, "r", 2)
        full = await cluster.leader()
        full.node.loop.storage_full(True)
        other = await cluster.leader(exclude=full.store_id)
        await submit_many(cluster, "s", 2)
        await other.membership.transfer(full.name, timeout=10)
        await eventually(lambda: full.node.is_leader, 10, "it leads again")
        graph = (GraphTask(TaskSpec(kind="noop")),)
        for work in (
            make_submit("x"),
            SubmitGraph("g", graph_digest("", graph, 0), 0, "", graph),
            Retry(1, "again", retry_digest(1), 0),
        ):
            with pytest.raises(DiskFull):
                await full.node.propose([work], timeout=10)
        assert full.node.is_leader, "transfers between leaders with full disks would not help"
        full.node.loop.storage_full(False)
        await eventually(lambda: not full.node.loop.disk_full, 10, "there is room")
        await full.node.propose([make_submit("x")], timeout=10)


async def test_a_leader_with_a_stalled_disk_loses_only_the_leadership() -> None:
    async with MemberCluster(3) as cluster:
        ids = await submit_many(cluster, "r", 2)
        stuck = await cluster.leader()
        blocked = stuck.directory.log.append

        def refuse(hard_state: HardState | None, entries: Any, *, sync: bool) -> None:
            raise StorageFull("/log")

        stuck.directory.log.append = refuse  # type: ignore[method-assign]  # the disk is full
        new = await cluster.leader(exclude=stuck.store_id)
        assert stuck.node.status().role is not Role.LEADER
        ids += await submit_many(cluster, "s", 2)
        stuck.directory.log.append = blocked  # type: ignore[method-assign]  # the disk has free space again
        await cluster.converge()
        assert has_tasks(new, ids)
        assert len(hashes(cluster)) == 1


async def test_proposals_are_refused_without_effect_during_a_transfer() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([register()], timeout=10)
        target = next(member for member in cluster.members if member is not leader)
        cluster.wire.isolate(target.store_id)
        leader.node.transfer_leadership(target.store_id)
        with pytest.raises(Unavailable):
            await leader.node.propose([make_submit("a")], timeout=10)
        leader.time_out_transfer()
        reply = await propose_with_retry(cluster, "a")
        assert isinstance(reply, Accepted)
        assert not reply.duplicate
