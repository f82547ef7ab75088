"""Under-replicated blobs are repaired when members join, fail or leave.

The repairer runs continuously in the background. Its target is a majority of the five voters: three replicas.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from raftd.blobs.ref import PACKED_BLOB_BYTES, SMALL_BLOB_BYTES, compute_ref
from raftd.leader.blob_repair import BlobRepairer
from raftd.scheduler.reads.blob_replication import BlobHealth, blob_health
from raftd.scheduler.state.commands import NodeLost
from raftd.scheduler.state.model import TaskSpec
from raftd.spec.records import BlobRef
from tests.raftd.blobs.fakes import FakeDirectory, FakeMember, FakeNetwork, store_replica
from tests.raftd.scheduler.world import submission
from tests.support.waiting import eventually

WAIT_S = 60
NAMES = ("n1", "n2", "n3", "n4", "n5")
NEVER_MS = 3_600_000

CONTINUOUS_INTERVAL_S = 1e-9
"""Makes the repairer check without pausing. The interval must be positive."""

NO_RETRY_BACKOFF_S = 1_000_000
"""Delays retries by hours, so that a test cannot pass thanks to a periodic retry."""

each_blob_size = pytest.mark.parametrize(
    "size_bytes",
    [
        pytest.param(16, id="small"),  # sent in batches, stored in a pack
        pytest.param(PACKED_BLOB_BYTES // 2, id="medium"),  # sent alone, stored in a pack
        pytest.param(PACKED_BLOB_BYTES + 1, id="large"),  # sent alone, stored in its own file
    ],
)


class RepairCluster:
    """Five nodes; n1 is the leader while ``member.is_leader`` is true."""

    def __init__(self, path: Path, lost_after_ms: int) -> None:
        self.network = FakeNetwork(path, NAMES)
        self.directory = FakeDirectory(NAMES)
        self.member = FakeMember("n1", self.network, self.directory, is_leader=True)
        self.repair = BlobRepairer(
            self.member.as_member(),
            interval_s=CONTINUOUS_INTERVAL_S,
            max_backoff_s=NO_RETRY_BACKOFF_S,
            lost_after_ms=lost_after_ms,
        )

    async def put(self, data: bytes, *locations: str) -> BlobRef:
        """Store a blob on these nodes, and record them as its locations."""
        for name in locations:
            await store_replica(self.network.nodes[name], data)
        ref = compute_ref(data)
        self.directory.set_locations(ref, *locations)
        return ref

    def locations(self, ref: BlobRef) -> set[str]:
        """Return the recorded locations that actually store a pinned replica."""
        record = self.directory.record(ref.digest)
        assert record is not None
        recorded = set(record.locations)
        stats = {name: node.stat(ref.digest) for name, node in self.network.nodes.items()}
        pinned = {name for name, stat in stats.items() if stat is not None and stat.pinned}
        return recorded & pinned


def pad(data: bytes, size_bytes: int) -> bytes:
    return data.ljust(size_bytes, b"\0")


@asynccontextmanager
async def running_repair(path: Path, *, lost_after_ms: int = NEVER_MS) -> AsyncIterator[RepairCluster]:
    """Run the repairer, which replaces a node's replicas once the node has been lost for ``lost_after_ms``."""
    cluster = RepairCluster(path, lost_after_ms)
    running = asyncio.create_task(cluster.repair.run())
    try:
        yield cluster
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


@each_blob_size
async def test_growing_cluster_adds_replicas(tmp_path: Path, size_bytes: int) -> None:
    async with running_repair(tmp_path) as cluster:
        cluster.directory.set_voters("n1")
        refs = [await cluster.put(pad(b"tile %d" % number, size_bytes), "n1") for number in range(10)]
        cluster.directory.set_voters(*NAMES)
        await eventually(
            lambda: all(len(cluster.locations(ref)) == 3 for ref in refs),
            timeout_s=20,
            what="three replicas each",
        )


@each_blob_size
async def test_replicas_on_lost_voters_are_replaced(tmp_path: Path, size_bytes: int) -> None:
    async with running_repair(tmp_path, lost_after_ms=0) as cluster:
        ref = await cluster.put(pad(b"tile", size_bytes), "n3", "n4", "n5")
        cluster.directory.down = {"n4", "n5"}
        await cluster.directory.propose([NodeLost(name, incarnation=1) for name in ("n4", "n5")])
        await eventually(
            lambda: len(cluster.locations(ref) - {"n4", "n5"}) == 3, WAIT_S, "three live replicas"
        )
        assert cluster.locations(ref) == set(NAMES), "the replicas of n4 and n5 stay recorded"


@each_blob_size
async def test_only_leader_repairs_blobs(tmp_path: Path, size_bytes: int) -> None:
    async with running_repair(tmp_path) as cluster:
        cluster.member.is_leader = False
        ref = await cluster.put(pad(b"tile", size_bytes), "n2")
        for _ in range(100):  # give the repairer a chance to run
            await asyncio.sleep(0)
        assert cluster.locations(ref) == {"n2"}
        cluster.member.is_leader = True
        await eventually(lambda: len(cluster.locations(ref)) == 3, timeout_s=20, what="three replicas")


async def test_small_blob_repairs_are_batched(tmp_path: Path) -> None:
    async with running_repair(tmp_path) as cluster:
        cluster.member.is_leader = False  # pauses the repairer until all blobs exist
        refs = [await cluster.put(b"%d" % number, "n2", "n3") for number in range(20)]

        cluster.member.is_leader = True
        await eventually(
            lambda: all(len(cluster.locations(ref)) == 3 for ref in refs), WAIT_S, "three replicas each"
        )
        assert len(cluster.network.pulls) == 1
        assert not cluster.network.pushes
        assert cluster.directory.entry_count == 1  # one log entry records all new replicas


@each_blob_size
async def test_partial_repair_is_recorded_and_does_not_block_others(tmp_path: Path, size_bytes: int) -> None:
    async with running_repair(tmp_path) as cluster:
        cluster.network.partitioned = {"n3", "n4", "n5"}
        ref = await cluster.put(pad(b"tile", size_bytes), "n2")
        await eventually(lambda: cluster.locations(ref) == {"n1", "n2"}, WAIT_S, "a second replica")

        other = await cluster.put(pad(b"other", size_bytes), "n2", "n3")
        await eventually(lambda: len(cluster.locations(other)) == 3, WAIT_S, "a third replica")
        # The first blob still has only two replicas.
        assert blob_health(cluster.member.state, now_ms=0) == BlobHealth(
            degraded_count=1, unreadable_count=0, lost_count=0
        )


@each_blob_size
async def test_lost_blob_is_recovered_from_member_cache(tmp_path: Path, size_bytes: int) -> None:
    async with running_repair(tmp_path) as cluster:
        ref = cluster.network.nodes["n4"].disk.put(pad(b"tile", size_bytes), pinned=False)
        cluster.directory.set_locations(ref)  # no recorded replica, only the cached copy on n4
        await eventually(lambda: len(cluster.locations(ref)) == 3, WAIT_S, "three replicas")


@each_blob_size
async def test_small_inputs_are_replicated_to_all_voters(tmp_path: Path, size_bytes: int) -> None:
    async with running_repair(tmp_path) as cluster:
        # Only `environment` is both small and a task input.
        result = await cluster.put(pad(b"result", size_bytes), *NAMES[:3])
        large = await cluster.put(bytes(SMALL_BLOB_BYTES + 1), *NAMES[:3])
        environment = await cluster.put(b"environment", *NAMES[2:])

        spec = TaskSpec("noop", files=(("a", environment.digest), ("b", large.digest)))
        cluster.directory.world.accept(submission("request", spec))
        await eventually(
            lambda: cluster.locations(environment) == set(NAMES), timeout_s=10, what="a replica on each voter"
        )
        assert cluster.locations(result) == cluster.locations(large) == set(NAMES[:3])
