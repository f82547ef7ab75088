"""Faults have the same effects whether nodes copy or stream large blobs. See ``test_blob_transfers`` for the setup."""

import logging
from pathlib import Path

import pytest

from raftd import errors
from raftd.base.blob_files import spool_path
from raftd.pb import blobs_pb2 as pb
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.scheduler.state.model import BlobRecord
from raftd.wire.stream import Stream
from tests.raftd.blobs.fakes import store_replica
from tests.raftd.services.blob_nodes import DATA, DIGEST, blob_cluster
from tests.raftd.services.servers import channel_to
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("passes_files")


async def test_push_and_pull_create_separate_files(
    tmp_path: Path, passes_files: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "raftd.blobs")
    async with blob_cluster(tmp_path) as nodes:
        await nodes[0].cluster.writer.put(DATA, task_id=1)
        paths = [await node.cluster.fetcher.fetch(DIGEST) for node in nodes]
    assert len({path.stat().st_ino for path in paths}) == 3
    assert caplog.text.count("copied the file") == (2 if passes_files else 0)


async def test_unreachable_peers_replica_is_unavailable(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, n3):
        record = BlobRecord(await store_replica(n2.blobs, DATA), ("n2",))
        for link in (("n1", "n2"), ("n2", "n1")):
            n1.host.faults.set_blocked([link])
            with pytest.raises(errors.PeerUnreachable):
                await n1.cluster.fetcher.refetch(record)
        await n2.host.server.stop(grace_s=0)
        with pytest.raises(errors.PeerUnreachable):
            await n3.cluster.fetcher.refetch(record)
        assert n1.files() == n3.files() == []


async def test_pull_makes_peer_quarantine_its_corrupt_replica(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, n3):
        await store_replica(n2.blobs, DATA)
        ref = await store_replica(n3.blobs, DATA)
        (n2.path / "pinned" / DIGEST).write_bytes(DATA[::-1])
        await n1.cluster.fetcher.refetch(BlobRecord(ref, ("n2", "n3")))
        assert n1.files() == [f"cache/{DIGEST}"]
        assert n2.files() == [f"quarantine/{DIGEST}"]


async def test_push_streams_to_peers_without_the_directory(tmp_path: Path) -> None:
    async with blob_cluster(tmp_path) as (n1, n2, n3):
        n2.blobs.cluster_dir = n3.blobs.cluster_dir = None
        await n1.cluster.writer.put(DATA, task_id=1)
        assert n2.files() + n3.files() == [f"pinned/{DIGEST}"]


async def test_spool_file_is_removed_when_its_client_disconnects(tmp_path: Path, passes_files: bool) -> None:
    header = pb.PutHeader(digest=DIGEST, size_bytes=len(DATA), spool_id=7)
    async with blob_cluster(tmp_path) as (n1, _, _):
        async with channel_to(n1.host.address) as channel:
            call = Stream(BlobsStub(channel).Put())
            await call.write(pb.PutRequest(header=header))
            assert (await call.read()).accepted
            assert spool_path(tmp_path, "n1", 7).exists() == passes_files
        await eventually(lambda: not n1.files(), 10, "the spool file to be removed")
