"""Tests for blob downloads: request coalescing, verification and failover."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from pathlib import Path

import pytest

from raftd.blobs.cluster import ClusterBlobs
from raftd.blobs.ref import PACKED_BLOB_BYTES, BadDigest, compute_ref
from raftd.errors import BlobNotFound, DiskFull, PeerUnreachable
from raftd.scheduler.state.model import BlobRecord
from raftd.spec.records import BlobRef
from tests.raftd.blobs.fakes import FakeDirectory, FakeNetwork, store_replica
from tests.support.waiting import eventually

NAMES = ("n1", "n2", "n3", "n4", "n5")
DATA = bytes(range(256)) * (PACKED_BLOB_BYTES // 200)


async def store_on_peers(
    path: Path, *, stall_s: float = 60
) -> tuple[FakeNetwork, FakeDirectory, ClusterBlobs, BlobRef]:
    """Store the blob on n2, n3 and n4. Return the network, the directory, n1's store and the blob ref."""
    network, directory = FakeNetwork(path, NAMES), FakeDirectory(NAMES)
    for name in ("n2", "n3", "n4"):
        await store_replica(network.nodes[name], DATA)
    directory.set_locations(compute_ref(DATA), "n2", "n3", "n4")
    return network, directory, network.blobs("n1", directory, stall_s=stall_s), compute_ref(DATA)


async def test_a_fetched_blob_is_kept_as_a_cached_copy(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    assert (await blobs.fetch(ref.digest)).read_bytes() == DATA
    assert (await blobs.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n2"]
    stat = network.nodes["n1"].stat(ref.digest)
    assert stat is not None
    assert not stat.pinned


async def test_nodes_that_are_up_are_tried_first(tmp_path: Path) -> None:
    network, directory, blobs, ref = await store_on_peers(tmp_path)
    directory.down = {"n2", "n3"}
    await blobs.fetch(ref.digest)
    assert network.pulls == ["n4"]


async def test_concurrent_requests_share_one_transfer(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    network.pull_gate.clear()
    tasks = [asyncio.create_task(blobs.fetch(ref.digest)) for _ in range(10)]
    await eventually(lambda: network.pulls, 30, "the pull")
    tasks[0].cancel()
    network.pull_gate.set()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(results[0], asyncio.CancelledError)
    assert all(isinstance(path, Path) and path.read_bytes() == DATA for path in results[1:])
    assert network.pulls == ["n2"]


async def test_a_transfer_is_cancelled_when_no_request_is_left(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    network.pull_gate.clear()
    task = asyncio.create_task(blobs.fetch(ref.digest))
    await eventually(lambda: network.pulls, 30, "the pull")
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    await eventually(lambda: len(asyncio.all_tasks()) == 1, 30, "the end of the pull")
    network.pull_gate.set()
    assert (await blobs.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n2", "n2"]


async def test_after_a_failure_the_next_holder_is_tried(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    network.cut, network.corrupting = {"n2"}, {"n3"}
    (await network.nodes["n4"].path(ref.digest)).write_bytes(b"rot")
    with pytest.raises(PeerUnreachable) as raised:
        await blobs.fetch(ref.digest)
    assert all(name in raised.value.message for name in ("n2: ", "n3: ", "n4: "))
    assert network.nodes["n1"].usage() == (0, 0)
    network.pulls.clear()
    network.corrupting = set()
    assert (await blobs.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n2", "n3"]


@pytest.mark.steady_time
async def test_a_holder_that_stops_sending_is_replaced_by_the_next(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path, stall_s=0.5)
    network.paused = {"n2"}
    assert (await blobs.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n2", "n3"]


async def test_with_a_full_disk_no_other_holder_is_tried(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    network.full = {"n1"}
    with pytest.raises(DiskFull) as raised:
        await blobs.fetch(ref.digest)
    assert raised.value.retryable, "another node may have room, so the client must retry there"
    assert network.pulls == ["n2"]
    network.full = set()
    assert (await blobs.fetch(ref.digest)).read_bytes() == DATA


@pytest.mark.parametrize("old", [None, BlobRecord(compute_ref(DATA), ("n5",))], ids=["unknown", "old holder"])
async def test_the_leader_is_asked_before_a_blob_is_reported_as_missing(
    tmp_path: Path, old: BlobRecord | None
) -> None:
    _, directory, blobs, ref = await store_on_peers(tmp_path)
    directory.stale_records[ref.digest] = old
    assert (await blobs.fetch(ref.digest)).read_bytes() == DATA


async def test_a_blob_that_no_node_has_is_not_found(tmp_path: Path) -> None:
    _, directory, blobs, _ = await store_on_peers(tmp_path)
    with pytest.raises(BlobNotFound, match=r"blob .* not found"):
        await blobs.fetch(compute_ref(b"never").digest)
    directory.set_locations(compute_ref(b"lost"), "n1")
    with pytest.raises(BlobNotFound, match="no other node"):
        await blobs.fetch(compute_ref(b"lost").digest)
    directory.set_locations(compute_ref(b"gone"), "n2")
    with pytest.raises(BlobNotFound, match="n2: no replica"):
        await blobs.fetch(compute_ref(b"gone").digest)
    with pytest.raises(BadDigest):
        await blobs.fetch("../etc/passwd")


async def test_a_damaged_local_replica_is_replaced_by_a_copy_from_another_node(tmp_path: Path) -> None:
    network, directory, blobs, ref = await store_on_peers(tmp_path)
    await store_replica(network.nodes["n1"], DATA)
    directory.set_locations(ref, "n1", "n3")
    path = await network.nodes["n1"].path(ref.digest)
    path.write_bytes(DATA[:-1] + b"!")
    async with aclosing(await blobs.open(ref.digest)) as frames:
        assert b"".join([frame async for frame in frames]) == DATA
    stat = network.nodes["n1"].stat(ref.digest)
    assert stat is not None
    assert stat.pinned, "the directory lists this node as a holder"
    path.write_bytes(b"rot")
    assert (await blobs.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n3", "n3"]
