"""Tests for garbage collection of unreferenced blobs and repair of corrupt replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftd.blobs.ref import PACKED_BLOB_BYTES, compute_ref
from raftd.node.blob_gc import IDLE_MS, INTERVAL_S, BlobGarbageCollector, WorkerGarbageCollector
from raftd.scheduler.reads.blob_replication import BlobHealth, blob_health
from raftd.scheduler.state.replicated import State
from raftd.spec.records import FencingToken
from tests.raftd.blobs.fakes import FakeDirectory, FakeMember, FakeNetwork, local_blobs, store_replica

NAMES = ("n1", "n2")
LARGE = b"some bytes" + bytes(PACKED_BLOB_BYTES)
MEDIUM = LARGE[:PACKED_BLOB_BYTES]
INTERVAL_MS = round(INTERVAL_S * 1000)

any_size = pytest.mark.parametrize("data", [b"some bytes", MEDIUM, LARGE], ids=["small", "medium", "large"])


class GcCluster:
    """Two nodes led by n1. A small replica is deleted by the second pass that finds it unneeded."""

    def __init__(self, path: Path, idle_ms: int = 0, grace_s: float = 0) -> None:
        self.now_ms = 0
        self.network = FakeNetwork(path, NAMES, clock_ms=lambda: self.now_ms)
        self.directory = FakeDirectory(NAMES)
        self.members = {
            name: FakeMember(name, self.network, self.directory, is_leader=name == "n1") for name in NAMES
        }
        self.during_barrier: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0)
        self._cleanups = {
            name: BlobGarbageCollector(
                member.as_member(),
                self._barrier,
                grace_s=grace_s,
                unrecorded_ms=idle_ms // 2,
                idle_ms=idle_ms,
            )
            for name, member in self.members.items()
        }

    async def _barrier(self) -> None:
        await self.during_barrier()
        for member in self.members.values():
            member.state = self.directory.world.state

    async def put(self, data: bytes) -> None:
        """Store a blob on both nodes and record its holders."""
        for name in NAMES:
            await store_replica(self.network.nodes[name], data)
        self.directory.set_locations(compute_ref(data), *NAMES)

    def end_retention(self) -> None:
        """Advance cluster time until all blobs count as unused."""
        world = self.directory.world
        world.now_ms += world.state.settings.blob_retention_ms
        world.submit()

    async def clean(self, name: str, times: int = 2) -> None:
        for _ in range(times):
            await self._cleanups[name].collect()
            await self._cleanups[name].delete_files()
            await self._cleanups[name].restore_missing()


@any_size
async def test_an_unused_blob_is_deleted_everywhere_also_on_a_node_that_was_down(
    tmp_path: Path, data: bytes
) -> None:
    cluster = GcCluster(tmp_path)
    await cluster.put(data)
    await cluster.clean("n1")
    cluster.end_retention()
    await cluster.clean("n2")
    assert cluster.network.locations(data) == {"n1", "n2"}, "only the leader decides"
    await cluster.clean("n1")
    assert cluster.directory.record(compute_ref(data).digest) is None
    assert cluster.network.locations(data) == {"n2"}
    await cluster.clean("n2")
    assert not cluster.network.locations(data)
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


@any_size
async def test_a_replica_that_the_directory_does_not_count_is_deleted(tmp_path: Path, data: bytes) -> None:
    cluster = GcCluster(tmp_path)
    await cluster.put(data)
    cluster.directory.set_locations(compute_ref(data), "n2", "n3")
    cluster.directory.elect("n1", "n2", "n3")
    await cluster.clean("n1")
    assert cluster.network.locations(data) == {"n2"}


@any_size
async def test_a_new_copy_is_kept_until_the_directory_can_list_it(tmp_path: Path, data: bytes) -> None:
    cluster = GcCluster(tmp_path, idle_ms=IDLE_MS, grace_s=3600)
    await store_replica(cluster.network.nodes["n2"], data)
    await cluster.clean("n2", 3)
    assert cluster.network.locations(data) == {"n2"}


@any_size
async def test_the_grace_begins_again_when_a_blob_is_stored_again_or_renewed(
    tmp_path: Path, data: bytes
) -> None:
    cluster = GcCluster(tmp_path, idle_ms=2)
    for number in range(4):
        local = cluster.network.nodes["n2"]
        await (store_replica(local, data) if number < 2 else local.renew([compute_ref(data)]))
        await cluster.clean("n2", 1)
        assert cluster.network.locations(data) == {"n2"}
        cluster.now_ms += 1
    await cluster.clean("n2")
    assert not cluster.network.locations(data)


async def test_a_recorded_file_is_kept_longer_but_a_check_for_damage_is_no_use(tmp_path: Path) -> None:
    """A node with little data checks each copy more often than once in the time for which it keeps unused ones."""
    cluster = GcCluster(tmp_path, idle_ms=IDLE_MS)
    await store_replica(cluster.network.nodes["n2"], LARGE)
    cluster.directory.set_locations(compute_ref(LARGE), "n1", "n3")
    cluster.directory.elect("n1", "n2", "n3")
    for _ in range(IDLE_MS // INTERVAL_MS + 1):
        assert cluster.network.locations(LARGE) == {"n2"}
        await cluster.clean("n2", 1)
        cluster.now_ms += INTERVAL_MS
    assert not cluster.network.locations(LARGE)


@any_size
async def test_a_copy_that_the_leader_has_just_recorded_is_not_deleted(tmp_path: Path, data: bytes) -> None:
    cluster = GcCluster(tmp_path)
    await cluster.put(data)
    cluster.members["n2"].state = State()  # n2 has not applied the entry yet
    await cluster.clean("n2")
    assert cluster.network.locations(data) == {"n1", "n2"}


@any_size
async def test_a_copy_that_is_stored_again_during_a_cleanup_is_not_deleted(
    tmp_path: Path, data: bytes
) -> None:
    """The node is paused for a long time after it has decided to delete the old copy."""
    cluster = GcCluster(tmp_path, idle_ms=IDLE_MS)
    await store_replica(cluster.network.nodes["n2"], data)
    cluster.now_ms += IDLE_MS

    async def store_again() -> None:
        await store_replica(cluster.network.nodes["n2"], data)
        cluster.now_ms += 2 * IDLE_MS

    cluster.during_barrier = store_again
    await cluster.clean("n2")
    assert cluster.network.locations(data) == {"n2"}


async def test_damaged_and_missing_files_are_replaced(tmp_path: Path) -> None:
    cluster, digest = GcCluster(tmp_path), compute_ref(LARGE).digest
    await cluster.put(LARGE)
    (tmp_path / "n2" / "pinned" / digest).write_bytes(b"same" + LARGE[4:])
    await cluster.clean("n2", 1)
    cluster.network.nodes["n1"].disk.delete(digest)
    await cluster.clean("n1", 1)
    for name in NAMES:
        assert (tmp_path / name / "pinned" / digest).read_bytes() == LARGE


async def test_a_cached_file_does_not_hide_the_loss_of_a_packed_replica(tmp_path: Path) -> None:
    cluster = GcCluster(tmp_path)
    await cluster.put(MEDIUM)
    await cluster.network.nodes["n1"].path(compute_ref(MEDIUM).digest)  # extracts an evictable copy
    (tmp_path / "n1" / "packs" / "0000000001.pack").write_bytes(b"")
    await cluster.clean("n1", 1)
    assert cluster.network.locations(MEDIUM) == set(NAMES)


async def test_damaged_small_blobs_are_replaced_with_one_call(tmp_path: Path) -> None:
    cluster, blobs = GcCluster(tmp_path), [b"%d" % number for number in range(20)]
    for data in blobs:
        await cluster.put(data)
    pack = tmp_path / "n1" / "packs" / "0000000001.pack"
    pack.write_bytes(bytes(pack.stat().st_size))
    await cluster.clean("n1", 1)
    assert len(cluster.network.nodes["n1"].packs.read(compute_ref(data).digest for data in blobs)) == len(
        blobs
    )
    assert cluster.network.pulls == ["n2"]


@any_size
async def test_members_that_cannot_get_a_copy_back_leave_the_record_and_go_on(
    tmp_path: Path, data: bytes
) -> None:
    cluster, other = GcCluster(tmp_path), b"other" + bytes(PACKED_BLOB_BYTES)
    for one in (data, other):
        await cluster.put(one)
        cluster.network.corrupt("n1", one)
    cluster.network.corrupt("n2", data)
    await cluster.clean("n1", 1)
    assert cluster.network.locations(other) == {"n1", "n2"}
    assert blob_health(cluster.directory.world.state, 0) == BlobHealth(
        degraded_count=1, unreadable_count=0, lost_count=0
    )
    await cluster.clean("n2", 1)
    assert blob_health(cluster.directory.world.state, 0) == BlobHealth(
        degraded_count=0, unreadable_count=0, lost_count=1
    )


async def test_a_worker_deletes_idle_copies_when_no_task_can_have_their_paths(tmp_path: Path) -> None:
    now_ms, running = 0, frozenset({FencingToken(1, 1)})
    local = local_blobs(tmp_path, clock_ms=lambda: now_ms)
    cleanup = WorkerGarbageCollector(local, lambda: running)
    idle, used = (local.disk.put(data, pinned=False) for data in (LARGE, b"other"))
    now_ms += IDLE_MS
    for _ in range(3):
        await cleanup.collect()
    assert local.stat(idle.digest) is not None
    running = frozenset({FencingToken(1, 2)})
    await local.path(used.digest)
    await cleanup.collect()
    assert [one.ref for one in local.disk.list()] == [used]
