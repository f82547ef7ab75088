"""The methods of ``client.blobs``."""

from pathlib import Path

from raftctl import Client
from tests.raftctl.harness.cluster import ThreadedCluster


def test_every_method_accepts_the_result_of_put(cluster: ThreadedCluster, tmp_path: Path) -> None:
    with Client(cluster.endpoints) as client:
        kept, removed = client.blobs.put(b"kept"), client.blobs.put(b"removed")
        assert client.blobs.get(kept) == b"kept"
        assert client.blobs.download(kept, tmp_path / "file") == kept
        assert (tmp_path / "file").read_bytes() == b"kept"
        assert client.blobs.name(kept, "model") == kept
        assert [stat.blob for stat in client.blobs.list(removed, "model")] == [removed, kept]
        assert client.blobs.remove(removed) == 1
        assert [stat.blob for stat in client.blobs.list()] == [kept]
