"""A member whose disk fills with output files evicts collected ones, and holds the owner of the others."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftd.base.blob_files import HEADROOM_BYTES
from tests.support.process_cluster import ProcessCluster
from tests.support.small_disks import cluster_on_small_disk
from tests.support.waiting import wait_until

pytestmark = pytest.mark.root

FILE_BYTES = 8_000_000
WRITE_FILE = f"head -c {FILE_BYTES} /dev/urandom > data{{}}"


@pytest.fixture
def cluster() -> Iterator[ProcessCluster]:
    with cluster_on_small_disk(1, "256m") as cluster:
        yield cluster


def test_owner_is_held_until_the_files_are_collected(cluster: ProcessCluster, tmp_path: Path) -> None:
    cluster.run("run", "-d", "--array", "1-6", "--cwd", "private", "--out", "data{}", WRITE_FILE)
    cluster.run("wait", "j1")
    filler_bytes = shutil.disk_usage(cluster.directory).free - HEADROOM_BYTES - FILE_BYTES
    (cluster.directory / "filler").write_bytes(bytes(filler_bytes))

    def is_held() -> bool:
        return "tasks_held" in [finding["code"] for finding in cluster.json("status")["findings"]]

    wait_until(is_held, 60, "the owner to be held")
    cluster.run("submit", "noop")
    assert "j1" in cluster.json("task", "explain", "t7")["summary"]

    cluster.run("result", "j1", "--into", str(tmp_path))
    cluster.run("wait", "t7")
    assert [path.stat().st_size for path in tmp_path.glob("data*")] == [FILE_BYTES] * 6
    assert 0 < cluster.json("job", "info", "j1")["evicted_count"] < 6
