"""Taking snapshots, compacting the log and catching up, with the real main loop and Raft core.

`MemberCluster(3)` runs members n1 to n3, with store ids 1 to 3, on an in-memory network and disks. Election
timeouts, transfers and leases never expire on their own: `cluster.leader()` holds an election if needed.
`submit_many` writes one log entry per task and returns the task ids. `converge` waits until every member has applied
the whole log.

With `FREQUENT_SNAPSHOTS`, a member takes a snapshot every 10 entries and keeps the last 3 that it covers.
`member.view` is its log, and `member.files` its snapshot store.
"""

from __future__ import annotations

import asyncio

import pytest

from raftd.errors import (
    ShuttingDown,
    StorageError,
)
from raftd.raft.types import Snapshot
from raftd.storage.errors import CorruptStore
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.snapshot_files import BytesReader
from tests.raftd.node.workload import FREQUENT_SNAPSHOTS, has_tasks, state_hashes, submit_many
from tests.support.waiting import eventually

WAIT_S = 20


async def test_snapshot_compacts_log_but_keeps_catchup_entries() -> None:
    async with MemberCluster(3, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        await submit_many(cluster, request_prefix="r", count=25)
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
        ids = await submit_many(cluster, request_prefix="r", count=25)
        follower = next(member for member in cluster.members if not member.node.is_leader)
        await eventually(lambda: follower.view.first_index > 5, WAIT_S, "a compacted log")
        await follower.stop()
        ids += await submit_many(cluster, request_prefix="s", count=2)

        restarted = cluster.start(follower.store_id)
        assert restarted.applier.last_applied > 5, "its log begins after its snapshot"
        await cluster.converge()
        assert has_tasks(restarted, ids)
        assert len(state_hashes(cluster)) == 1
        assert restarted.change_feed.page(from_index=1, limit=10).gap, (
            "a watch from before the snapshot gets a gap"
        )


@pytest.mark.parametrize("break_after", [None, 0], ids=["intact stream", "broken stream"])
@pytest.mark.ci
async def test_lagging_follower_catches_up_by_snapshot(break_after: int | None) -> None:
    async with MemberCluster(3, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        await submit_many(cluster, request_prefix="r", count=3)
        follower = next(member for member in cluster.members if not member.node.is_leader)
        await follower.stop()
        ids = await submit_many(cluster, request_prefix="s", count=40)
        leader = await cluster.leader()
        await eventually(lambda: leader.view.first_index > 10, WAIT_S, "a compacted log")

        # With 0, every snapshot stream breaks before its first chunk.
        cluster.network.snapshot_transport.break_after = break_after
        restarted = cluster.start(follower.store_id)
        if break_after is not None:
            await eventually(lambda: len(cluster.network.snapshot_transport.sent) >= 2, WAIT_S, "a retry")
            cluster.network.snapshot_transport.break_after = None
        later_ids = await submit_many(cluster, request_prefix="t", count=3)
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


async def test_log_is_kept_during_slow_snapshot_transfer() -> None:
    async with MemberCluster(3, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        leader, transport = await cluster.leader(), cluster.network.snapshot_transport
        follower = next(member for member in cluster.members if member is not leader)
        await follower.stop()
        await submit_many(cluster, request_prefix="r", count=25)
        await leader.snapshots.take_snapshot()
        transport.gate.clear()
        restarted = cluster.start(follower.store_id)
        await eventually(lambda: bool(restarted.files.created), WAIT_S, "a transfer")
        sent = list(transport.sent)

        await submit_many(cluster, request_prefix="s", count=25)
        await leader.snapshots.take_snapshot()
        transport.gate.set()
        await cluster.converge()

        assert transport.sent == sent
        for prefix in "tu":
            await submit_many(cluster, request_prefix=prefix, count=1)
            await leader.snapshots.take_snapshot()
        assert leader.view.first_index > sent[-1].snapshot.index + 1, "compaction resumes"


async def test_corrupt_snapshot_halts_sender() -> None:
    async with MemberCluster(3, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        await follower.stop()
        await submit_many(cluster, request_prefix="s", count=30)
        await eventually(lambda: leader.view.first_index > 10, WAIT_S, "a compacted log")

        def open_corrupt(snapshot: Snapshot) -> BytesReader:
            raise CorruptStore("/data/snapshots/x", offset=7, detail="a block with a bad checksum")

        leader.files.open = open_corrupt  # type: ignore[method-assign]  # the disk returns corrupt data from now on
        cluster.start(follower.store_id)
        await eventually(lambda: bool(leader.fatal_errors), WAIT_S, "a fatal error")
        # Stop the retries, each of which would add another fatal error.
        await leader.snapshots.close()
        assert isinstance(leader.fatal_errors.pop(), CorruptStore)
        # Leftover errors would fail the test when the cluster stops.
        leader.fatal_errors.clear()


async def test_repeated_requests_return_the_same_snapshot() -> None:
    async with MemberCluster(1) as cluster:
        await submit_many(cluster, request_prefix="r", count=4)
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
        await submit_many(cluster, request_prefix="r", count=12)
        with pytest.raises(StorageError):
            await leader.snapshots.take_snapshot()
        assert leader.files.newest is None
        assert leader.view.first_index == 1, "only entries that a snapshot contains are compacted"

        leader.files.full = False
        # A snapshot that was begun before there was free space may still fail.
        await asyncio.gather(leader.snapshots.take_snapshot(), return_exceptions=True)
        snapshot = await leader.snapshots.take_snapshot()
        assert snapshot.index >= 12
        # The failed attempts left no partial files.
        for file in leader.files.created:
            file_index, _term, _configuration = file.metadata
            assert file.aborted or file_index == snapshot.index


async def test_snapshot_due_during_shutdown_is_taken_after_restart() -> None:
    """A node that is stopping takes no snapshots, but can still apply entries that a slow disk has just written."""
    async with MemberCluster(1, snapshot_config=FREQUENT_SNAPSHOTS) as cluster:
        member = await cluster.leader()
        # Shutdown closes the snapshot manager before it stops the main loop.
        await member.snapshots.close()
        submitting = asyncio.ensure_future(submit_many(cluster, request_prefix="r", count=25))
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
