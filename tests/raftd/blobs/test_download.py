"""Tests for blob downloads: request coalescing, verification and failover.

n1 fetches from its peers over a fake network. `network.pulls` lists the peers that it has tried, and clearing
`network.pull_gate` suspends transfers. The directory records which nodes have a replica.
"""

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

WAIT_S = 30
NAMES = ("n1", "n2", "n3", "n4", "n5")
DATA = bytes(range(256)) * (PACKED_BLOB_BYTES // 200)  # too large for a pack


async def store_on_peers(
    path: Path, *, stall_s: float = 60
) -> tuple[FakeNetwork, FakeDirectory, ClusterBlobs, BlobRef]:
    """Store the blob on n2, n3 and n4. Return the network, the directory, n1's store and the blob ref."""
    network = FakeNetwork(path, NAMES)
    directory = FakeDirectory(NAMES)
    for name in ("n2", "n3", "n4"):
        await store_replica(network.nodes[name], DATA)
    directory.set_locations(compute_ref(DATA), "n2", "n3", "n4")
    return network, directory, network.blobs("n1", directory, stall_s=stall_s), compute_ref(DATA)


async def test_fetched_blob_is_cached(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    assert (await blobs.fetcher.fetch(ref.digest)).read_bytes() == DATA
    assert (await blobs.fetcher.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n2"]
    stat = network.nodes["n1"].stat(ref.digest)
    assert stat is not None
    assert not stat.pinned


async def test_live_nodes_are_tried_first(tmp_path: Path) -> None:
    network, directory, blobs, ref = await store_on_peers(tmp_path)
    directory.down = {"n2", "n3"}
    await blobs.fetcher.fetch(ref.digest)
    assert network.pulls == ["n4"]


async def test_concurrent_requests_share_one_transfer(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    network.pull_gate.clear()
    tasks = [asyncio.create_task(blobs.fetcher.fetch(ref.digest)) for _ in range(10)]
    await eventually(lambda: network.pulls, WAIT_S, "the pull")

    tasks[0].cancel()
    network.pull_gate.set()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(results[0], asyncio.CancelledError)
    assert all(isinstance(path, Path) and path.read_bytes() == DATA for path in results[1:])
    assert network.pulls == ["n2"]


async def test_transfer_is_cancelled_with_last_request(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    network.pull_gate.clear()
    task = asyncio.create_task(blobs.fetcher.fetch(ref.digest))
    await eventually(lambda: network.pulls, WAIT_S, "the pull")

    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    # Only the test's own asyncio task remains.
    await eventually(lambda: len(asyncio.all_tasks()) == 1, WAIT_S, "the pull to be cancelled")

    network.pull_gate.set()
    assert (await blobs.fetcher.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n2", "n2"]


async def test_fetch_fails_over_to_next_replica(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    # Each replica fails differently: unreachable, corrupted in transit, and corrupt on disk.
    network.partitioned = {"n2"}
    network.corrupting = {"n3"}
    (await network.nodes["n4"].path(ref.digest)).write_bytes(b"rot")
    with pytest.raises(PeerUnreachable) as exc_info:
        await blobs.fetcher.fetch(ref.digest)
    assert all(name in exc_info.value.message for name in ("n2: ", "n3: ", "n4: "))
    blob_count, used_bytes = network.nodes["n1"].usage()
    assert blob_count == used_bytes == 0

    network.pulls.clear()
    network.corrupting = set()
    assert (await blobs.fetcher.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n2", "n3"]


@pytest.mark.steady_time
async def test_stalled_fetch_fails_over_to_next_replica(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path, stall_s=0.5)
    network.frozen = {"n2"}
    assert (await blobs.fetcher.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n2", "n3"]


async def test_full_local_disk_does_not_trigger_failover(tmp_path: Path) -> None:
    network, _, blobs, ref = await store_on_peers(tmp_path)
    network.full = {"n1"}
    with pytest.raises(DiskFull) as exc_info:
        await blobs.fetcher.fetch(ref.digest)
    assert exc_info.value.retryable, "another node may have room, so the client must retry there"
    assert network.pulls == ["n2"]

    network.full = set()
    assert (await blobs.fetcher.fetch(ref.digest)).read_bytes() == DATA


@pytest.mark.parametrize(
    "stale_record", [None, BlobRecord(compute_ref(DATA), ("n5",))], ids=["unknown", "stale location"]
)
async def test_stale_record_is_refreshed_from_leader(tmp_path: Path, stale_record: BlobRecord | None) -> None:
    _, directory, blobs, ref = await store_on_peers(tmp_path)
    directory.stale_records[ref.digest] = stale_record
    assert (await blobs.fetcher.fetch(ref.digest)).read_bytes() == DATA


async def test_blob_without_replicas_is_not_found(tmp_path: Path) -> None:
    _, directory, blobs, _ = await store_on_peers(tmp_path)
    with pytest.raises(BlobNotFound, match=r"blob .* not found"):
        await blobs.fetcher.fetch(compute_ref(b"never").digest)

    directory.set_locations(compute_ref(b"lost"), "n1")
    with pytest.raises(BlobNotFound, match="no other node"):
        await blobs.fetcher.fetch(compute_ref(b"lost").digest)

    directory.set_locations(compute_ref(b"gone"), "n2")
    with pytest.raises(BlobNotFound, match="n2: no replica"):
        await blobs.fetcher.fetch(compute_ref(b"gone").digest)


async def test_fetch_rejects_invalid_digest(tmp_path: Path) -> None:
    _, _, blobs, _ = await store_on_peers(tmp_path)
    with pytest.raises(BadDigest):
        await blobs.fetcher.fetch("../etc/passwd")


async def test_corrupt_local_replica_is_repaired_from_peer(tmp_path: Path) -> None:
    network, directory, blobs, ref = await store_on_peers(tmp_path)
    await store_replica(network.nodes["n1"], DATA)
    directory.set_locations(ref, "n1", "n3")
    path = await network.nodes["n1"].path(ref.digest)
    path.write_bytes(DATA[:-1] + b"!")

    async with aclosing(await blobs.fetcher.open(ref.digest)) as frames:
        assert b"".join([frame async for frame in frames]) == DATA
    stat = network.nodes["n1"].stat(ref.digest)
    assert stat is not None
    assert stat.pinned, "the directory lists this node as a location"

    path.write_bytes(b"rot")
    assert (await blobs.fetcher.fetch(ref.digest)).read_bytes() == DATA
    assert network.pulls == ["n3", "n3"]
