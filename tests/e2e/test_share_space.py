"""A program and its calls can exchange more files than the nodes' disks hold."""

import json
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.shared_nothing import PROGRAM_TIMEOUT_S, SharedNothingCluster, shared_nothing_cluster

pytestmark = pytest.mark.hosts

PRELUDE = """
import os
from pathlib import Path
import raftctl

def make(number):
    return number.to_bytes(1_000) * 10_000

def write(number):
    return Path(f"{number}.out").write_bytes(make(number))

def consume(pool, numbers):
    for number, _ in enumerate(pool.imap(write, numbers)):
        assert len(os.listdir()) < 10, "imap has read too far ahead"
        path = Path(f"{number}.out")
        assert path.read_bytes() == make(number)
        path.unlink()
    return number + 1

def count_large_blobs():  # this would include the checkout's `tests` package, unless send_modules=False
    with raftctl.Client() as client:
        return sum(stat.blob.size_bytes >= 10_000_000 for stat in client.blobs.list())
"""


@pytest.fixture(scope="module")
def farm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedNothingCluster]:
    with shared_nothing_cluster(tmp_path_factory.mktemp("hosts"), non_root=True, disk_size="256m") as cluster:
        yield cluster


def run(farm: SharedNothingCluster, program: str, timeout_s: float = PROGRAM_TIMEOUT_S) -> None:
    """Run a program in an empty directory. Its calls must all succeed without a retry."""
    farm.write("main.py", PRELUDE + textwrap.dedent(program))
    farm.client.run('cd "$(mktemp -d)" && cp ~/main.py . && python main.py', timeout_s=timeout_s)
    tasks = json.loads(farm.client.run("raftctl task list -o json"))
    outcomes = {attempt["outcome"] for task in tasks for attempt in task["attempts"]}
    assert outcomes <= {"succeeded", "retracted"}


def test_imap_writes_more_files_than_the_disks_hold(farm: SharedNothingCluster) -> None:
    program = """
        before = count_large_blobs()
        with raftctl.Pool(share_limit="25M", send_modules=False) as pool:
            assert consume(pool, range(30)) == 30
        assert count_large_blobs() == before, "the calls' files were uploaded again"
    """
    run(farm, program)


def test_superseded_versions_of_shared_files_free_their_space(farm: SharedNothingCluster) -> None:
    program = """
        before = count_large_blobs()
        with raftctl.RaftExecutor(share=".", send_modules=False) as executor:
            for number in range(4):
                Path("model").write_bytes(make(number))
                assert executor.submit(lambda: Path("model").read_bytes()[999]).result() == number
        assert count_large_blobs() == before + 1
    """
    run(farm, program)


@pytest.mark.check("large")
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("numbers", ["range(1_000)", "iter(range(1_000))"])
def test_imap_writes_10_gb_of_files_on_1_gb_disks(tmp_path: Path, numbers: str) -> None:
    program = f"""
        with raftctl.Pool() as pool:
            assert consume(pool, {numbers}) == 1_000
    """
    with shared_nothing_cluster(tmp_path, non_root=True, disk_size="1g") as farm:
        run(farm, program, timeout_s=3_000)
