"""Members refuse a failed task's files if those would leave too little free space. Three nodes, over gRPC."""

import shutil
from pathlib import Path

import pytest

from raftd.base.disk_space import low_space_mark_bytes
from raftd.blobs.ref import PartialFileRefused, compute_ref
from raftd.errors import DiskFull
from tests.raftd.blobs.fakes import open_local_blobs
from tests.raftd.services.blob_nodes import DATA, MEDIUM, BlobNode, blob_cluster

GIB = 1024**3

each_size = pytest.mark.parametrize("data", [b"small", MEDIUM, DATA], ids=["small", "medium", "large"])


def limit_space(node: BlobNode, above_mark_bytes: int) -> None:
    """Make a node's disk start with this much more than the mark free."""
    free_bytes = low_space_mark_bytes(shutil.disk_usage(node.path).total) + above_mark_bytes
    node.blobs.disk._free_bytes = lambda _: free_bytes - node.blobs.usage()[1]


def test_mark_is_a_tenth_of_a_small_disk() -> None:
    assert [low_space_mark_bytes(size * GIB) for size in (20, 100, 4000)] == [2 * GIB, 10 * GIB, 10 * GIB]


@each_size
@pytest.mark.parametrize("low", [0, 1], ids=["own member", "other member"])
async def test_only_members_with_space_store_a_replica(tmp_path: Path, data: bytes, low: int) -> None:
    (file := tmp_path / "output").write_bytes(data)
    async with blob_cluster(tmp_path) as nodes:
        for index, node in enumerate(nodes):
            limit_space(node, len(data) - (index == low))
        ref = await nodes[0].cluster.writer.put_file(file, task_id=1, is_partial=True)

        assert [node.blobs.contains(ref.digest) for node in nodes] == [index != low for index in range(3)]
        assert len(nodes[0].log.committed[ref.digest].locations) == 2


@each_size
async def test_refusal_is_final_and_affects_only_partial_files(tmp_path: Path, data: bytes) -> None:
    (file := tmp_path / "output").write_bytes(data)
    async with blob_cluster(tmp_path) as (n1, n2, _):
        limit_space(n1, 0)
        limit_space(n2, 0)
        with pytest.raises(PartialFileRefused, match="n1, n2") as refusal:
            await n1.cluster.writer.put_file(file, task_id=1, is_partial=True)
        assert not refusal.value.retryable
        assert n1.blobs.usage() == n2.blobs.usage() == (0, 0)

        ref = await n1.cluster.writer.put_file(file, task_id=2)
        # Existing replicas need no space, and must survive.
        assert await n1.cluster.writer.put_file(file, task_id=1, is_partial=True) == ref
        assert n1.blobs.contains(ref.digest)


async def test_concurrent_uploads_share_the_space(tmp_path: Path) -> None:
    free_bytes = low_space_mark_bytes(shutil.disk_usage(tmp_path).total) + len(b"first")
    local = open_local_blobs(tmp_path, free_bytes=lambda _: free_bytes)
    async with local.admit_partial([compute_ref(b"first")]):
        with pytest.raises(DiskFull):
            async with local.admit_partial([compute_ref(b"2")]):
                pass
    async with local.admit_partial([compute_ref(b"other")]):
        pass
