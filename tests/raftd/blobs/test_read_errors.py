"""A read error never deletes a replica. The replica stops counting until it can be verified again.

All file reads fail on the nodes in ``network.unreadable``. A node notices when it reads or scrubs a replica, and
``network.start`` restarts it. Small blobs are stored in packs and large ones in their own files, so most tests run with
both. ``stat`` returns None for a replica that does not count.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd.blobs.disk import BlobStat, DiskBlobs
from raftd.blobs.ref import PACKED_BLOB_BYTES, compute_ref
from raftd.errors import BlobNotFound, BlobUnreadable, DiskFull, InvalidChange
from raftd.leader.blob_repair import RepairPass
from raftd.leader.decommission import Decommissioner, DecommissionProgress
from raftd.node.blob_gc import BlobGarbageCollector
from raftd.scheduler.reads.blob_replication import blob_health
from raftd.scheduler.rules.blob_records import is_lost
from raftd.scheduler.state.commands import DeleteBlobs
from raftd.scheduler.state.model import BlobRecord
from tests.raftd.blobs.fakes import FakeDirectory, FakeMember, FakeNetwork, open_local_blobs, store_replica
from tests.support.read_errors import fail_stat

NAMES = ("n1", "n2", "n3")
LARGE = b"tile" + bytes(PACKED_BLOB_BYTES)

all_sizes = pytest.mark.parametrize("data", [b"tile", LARGE], ids=["small", "large"])


class Cluster:
    """Three voters led by n1, and one unreferenced blob."""

    def __init__(self, path: Path, data: bytes) -> None:
        self.data = data
        self.digest = compute_ref(data).digest
        self.network = FakeNetwork(path, NAMES)
        self.directory = FakeDirectory(NAMES)

    def member(self, name: str) -> FakeMember:
        return FakeMember(name, self.network, self.directory, is_leader=name == "n1")

    @property
    def record(self) -> BlobRecord:
        record = self.directory.record(self.digest)
        assert record is not None
        return record

    async def store(self, *locations: str) -> None:
        for name in locations:
            await store_replica(self.network.nodes[name], self.data)
        self.directory.set_locations(compute_ref(self.data), *locations)

    async def scrub_and_collect(self) -> None:
        """Scrub and collect garbage on all nodes, without any grace period."""

        async def barrier() -> None:
            pass

        for name in NAMES:
            collector = BlobGarbageCollector(
                self.member(name).as_member(), barrier, grace_s=0, unrecorded_ms=0, idle_ms=0
            )
            for _ in range(3):  # one pass marks a small replica as unneeded, and a later one deletes it
                await collector.collect()
                await collector.delete_files()
                await collector.restore_missing()
                await collector.retry_unreadable()

    async def repair(self) -> None:
        """Have the leader restore two readable replicas."""
        leader = self.member("n1").as_member()
        await RepairPass(leader, NAMES, target_count=2, unverified={}).run(leader.state.blobs.values())


def list_files(path: Path) -> list[Path]:
    return [file for file in path.rglob("*") if file.is_file()]


@all_sizes
@pytest.mark.parametrize("restarts", [False, True])
async def test_blob_is_not_lost_while_all_replicas_are_unreadable(
    tmp_path: Path, data: bytes, restarts: bool
) -> None:
    cluster = Cluster(tmp_path, data)
    await cluster.store("n2", "n3")

    cluster.network.unreadable = {"n2", "n3"}
    await cluster.scrub_and_collect()
    if restarts:
        for name in NAMES:
            cluster.network.start(name)
        await cluster.scrub_and_collect()
    await cluster.repair()
    assert not is_lost(cluster.directory.world.state, cluster.digest)
    assert blob_health(cluster.directory.world.state, now_ms=0).unreadable_count == 1
    for name in NAMES:
        with pytest.raises(BlobUnreadable):
            await cluster.member(name).blobs.fetcher.fetch(cluster.digest)

    cluster.network.unreadable.clear()
    await cluster.scrub_and_collect()
    assert cluster.record.replicas.readable == ("n2", "n3")
    assert (await cluster.member("n1").blobs.fetcher.fetch(cluster.digest)).read_bytes() == data


@all_sizes
async def test_unreadable_replica_is_replaced_but_kept(tmp_path: Path, data: bytes) -> None:
    cluster = Cluster(tmp_path, data)
    await cluster.store("n2", "n3")

    cluster.network.unreadable = {"n3"}
    await cluster.scrub_and_collect()
    assert list_files(tmp_path / "n3")

    await cluster.repair()
    assert cluster.record.replicas.readable == ("n1", "n2")

    cluster.network.pulls.clear()
    await cluster.scrub_and_collect()
    assert not cluster.network.pulls, "a failing disk must not refetch its replicas forever"

    cluster.network.unreadable.clear()
    await cluster.scrub_and_collect()
    assert set(cluster.record.replicas.readable) == set(NAMES)


@all_sizes
async def test_blob_is_lost_if_last_unreadable_replica_is_corrupt(tmp_path: Path, data: bytes) -> None:
    cluster = Cluster(tmp_path, data)
    await cluster.store("n2", "n3")
    cluster.network.corrupt("n2", data)
    cluster.network.corrupt("n3", data)

    cluster.network.unreadable = {"n3"}
    await cluster.scrub_and_collect()
    assert cluster.record.locations == ("n3",)  # n2 found its corruption; n3 cannot tell yet

    cluster.network.unreadable.clear()
    await cluster.scrub_and_collect()
    assert blob_health(cluster.directory.world.state, now_ms=0).lost_count == 1
    with pytest.raises(BlobNotFound):
        await cluster.member("n1").blobs.fetcher.fetch(cluster.digest)


@all_sizes
@pytest.mark.parametrize(
    "reader", [pytest.param("n1", id="without-replica"), pytest.param("n3", id="with-replica")]
)
async def test_fetch_is_retryable_if_only_the_local_disk_fails(
    tmp_path: Path, data: bytes, reader: str
) -> None:
    """The reader cannot verify its local copy. It raises ``BlobUnreadable``, not ``BlobNotFound``."""
    cluster = Cluster(tmp_path, data)
    await cluster.store("n2", "n3")
    cluster.network.unreadable = {reader}
    with pytest.raises(BlobUnreadable):
        await cluster.member(reader).blobs.fetcher.fetch(cluster.digest)


@all_sizes
async def test_unrecorded_unreadable_replica_blocks_decommissioning(tmp_path: Path, data: bytes) -> None:
    cluster = Cluster(tmp_path, data)
    await cluster.store("n3")
    cluster.directory.set_locations(compute_ref(data))  # no locations: the replica on n3 is not recorded
    cluster.network.unreadable = {"n3"}
    with pytest.raises(InvalidChange, match="unreadable"):
        await Decommissioner(cluster.member("n1").as_member(), interval_s=0).check(
            "n3", successor="", wait_s=None
        )
    assert not is_lost(cluster.directory.world.state, cluster.digest)


@all_sizes
async def test_unreadable_replica_of_deleted_blob_is_collected(tmp_path: Path, data: bytes) -> None:
    cluster = Cluster(tmp_path, data)
    await cluster.store("n3")
    cluster.network.unreadable = {"n3"}
    await cluster.scrub_and_collect()
    await cluster.directory.propose([DeleteBlobs((cluster.digest,), immediate=True)])
    await cluster.scrub_and_collect()
    assert not list_files(tmp_path)


@all_sizes
@pytest.mark.parametrize(
    "reader", [pytest.param("n1", id="without-replica"), pytest.param("n3", id="with-replica")]
)
async def test_next_read_retries_unreadable_replica(tmp_path: Path, data: bytes, reader: str) -> None:
    cluster = Cluster(tmp_path, data)
    await cluster.store("n3")
    blobs = cluster.member(reader).blobs

    cluster.network.unreadable = {"n3"}
    with pytest.raises(BlobUnreadable):
        await blobs.fetcher.fetch(cluster.digest)
    with pytest.raises(BlobNotFound):  # the replica no longer counts toward a write quorum
        await blobs.writer.renew_on("n3", [compute_ref(data)])

    cluster.network.unreadable.clear()
    assert (await blobs.fetcher.fetch(cluster.digest)).read_bytes() == data


@all_sizes
@pytest.mark.parametrize("restarts", [False, True])
async def test_unreadable_last_replica_blocks_decommissioning(
    tmp_path: Path, data: bytes, restarts: bool
) -> None:
    cluster = Cluster(tmp_path, data)
    await cluster.store("n3")
    cluster.network.unreadable = {"n3"}
    if restarts:
        cluster.network.start("n3")

    decommissioner = Decommissioner(cluster.member("n1").as_member(), interval_s=0)
    with pytest.raises(InvalidChange, match=cluster.digest[:12]):
        await decommissioner.check("n3", successor="", wait_s=None)

    cluster.network.unreadable.clear()
    await cluster.scrub_and_collect()
    assert await decommissioner.check("n3", successor="", wait_s=None) == DecommissionProgress(
        is_done=True, under_replicated_count=0
    )
    assert cluster.network.locations(data) == set(NAMES)


def test_full_disk_does_not_evict_unreadable_replica(tmp_path: Path) -> None:
    is_full_and_unreadable = False
    disk = open_local_blobs(
        tmp_path,
        is_unreadable=lambda: is_full_and_unreadable,
        free_bytes=lambda _: 0 if is_full_and_unreadable else 2**40,
    ).disk
    digest = disk.put(LARGE).digest

    with disk.open(digest) as download:
        is_full_and_unreadable = True
        with pytest.raises(BlobUnreadable):
            download.read()
    assert disk.stat(digest) is None
    with pytest.raises(DiskFull):
        disk.put(b"more")

    is_full_and_unreadable = False
    assert disk.path(digest).read_bytes() == LARGE


@all_sizes
async def test_open_error_marks_replica_unreadable(tmp_path: Path, data: bytes) -> None:
    local = open_local_blobs(tmp_path)
    digest = (await store_replica(local, data)).digest
    [file] = list_files(tmp_path)
    moved = file.rename(tmp_path / "moved")
    file.symlink_to(file)  # a symlink loop makes open() fail, even for root

    await local.scrub_next()
    await local.delete([])  # runs pack compaction, which must keep the replica
    assert local.stat(digest) is None

    moved.replace(file)
    await local.scrub_next()
    assert local.stat(digest) is not None


async def test_scrubbing_large_blobs_respects_the_byte_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.blobs.local.SCRUB_BYTES", len(LARGE))
    local = open_local_blobs(tmp_path)
    for _ in range(10):  # idle rounds must not accumulate credit
        await local.scrub_next()
    # Store three corrupt blobs, so that ``bad_replica_count`` shows how many have been scrubbed.
    for byte in (b"a", b"b", b"c"):
        ref = await store_replica(local, byte * 3 * len(LARGE))
        path = local.disk.path(ref.digest)
        path.chmod(0o600)
        path.write_bytes(bytes(ref.size_bytes))

    # Each blob uses up the budget of three rounds.
    detected = []
    for _ in range(7):
        await local.scrub_next()
        detected.append(local.bad_replica_count)
    assert detected == [1, 1, 1, 2, 2, 2, 3]


@pytest.mark.parametrize("pinned", [True, False])
def test_file_that_was_unreadable_at_startup_is_kept_and_recovers(tmp_path: Path, pinned: bool) -> None:
    ref = DiskBlobs(tmp_path).put(b"content", pinned=pinned)
    with pytest.MonkeyPatch.context() as patch:
        fail_stat(patch, ref.digest)
        disk = DiskBlobs(tmp_path)
    assert disk.is_unreadable(ref.digest)
    assert disk.stat(ref.digest) is None

    disk.open(ref.digest).close()
    assert disk.stat(ref.digest) == BlobStat(ref, pinned)
    assert disk.cached_bytes == (0 if pinned else ref.size_bytes)
