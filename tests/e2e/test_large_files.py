"""A file above 4 GiB, on hosts that share no files and as a non-root user."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.hosts import Host
from tests.support.shared_nothing import shared_nothing_cluster

pytestmark = [pytest.mark.check("large"), pytest.mark.hosts, pytest.mark.timeout(3600)]

GIB = 1024**3
SIZE_BYTES = int(4.1 * GIB)
NEEDED_BYTES = 8 * SIZE_BYTES
"""The input and the output on both members and in the backup, a download, and a margin."""
STEP_TIMEOUT_S = 900.0


@pytest.fixture
def disk() -> Iterator[Path]:
    """A directory with enough space. ``tmp_path`` may be in memory, and outlives the test."""
    with TemporaryDirectory(prefix="raftd-", dir="/var/tmp") as directory:
        free_bytes = shutil.disk_usage(directory).free
        assert free_bytes >= NEEDED_BYTES, f"the test needs {NEEDED_BYTES / GIB:.0f} GiB free in /var/tmp"
        yield Path(directory)


def write_model(path: Path) -> None:
    """Write a sparse file with random data every 64 MiB and at its end, so that a wrapped offset changes it."""
    with path.open("wb") as file:
        for offset in (*range(0, SIZE_BYTES, GIB // 16), SIZE_BYTES - 4096):
            file.seek(offset)
            file.write(os.urandom(4096))


def run(client: Host, line: str) -> str:
    return client.run(f"set -e -o pipefail; {line}", timeout_s=STEP_TIMEOUT_S)


def test_large_file_goes_in_and_out_and_survives_a_restore(disk: Path) -> None:
    first, second, backup = disk / "first", disk / "second", disk / "farm.backup"
    first.mkdir()
    second.mkdir()
    compare_output = "(cat model.bin; echo trained) | cmp - out/trained.bin; rm -r out"

    with shared_nothing_cluster(first, non_root=True) as farm:
        client = farm.client
        write_model(client.home / "model.bin")
        train = "id -u; mv model.bin trained.bin; echo trained >> trained.bin"
        output = run(client, f"raftctl run --in model.bin --out trained.bin --into out sh -c '{train}'")
        assert str(client.uid) in output.splitlines()
        run(client, compare_output)
        run(client, f"raftctl blob put model.bin --name model; raftctl backup {backup.name}")
        (client.home / backup.name).rename(backup)
        (client.home / "model.bin").rename(disk / "model.bin")
    shutil.rmtree(first)

    with shared_nothing_cluster(second, non_root=True, backup=backup) as farm:
        client = farm.client
        (disk / "model.bin").rename(client.home / "model.bin")
        run(client, f"raftctl result t1 --into out; {compare_output}")
        run(client, "raftctl blob get model --into - | cmp - model.bin")
        run(client, "raftctl blob verify --all")
