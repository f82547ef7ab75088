"""Jobs survive a node whose disk is full, cleaned up or hung."""

import errno
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftctl import Client
from tests.support.data_directories import adopt_copy
from tests.support.process_cluster import ClusterFactory, ProcessCluster, shell
from tests.support.waiting import wait_until


@contextmanager
def mounted(path: Path, *source: str | Path) -> Iterator[Path]:
    path.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", *source, path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


@contextmanager
def frozen(mount: Path) -> Iterator[None]:
    assert mount.is_mount()
    try:
        subprocess.run(["fsfreeze", "--freeze", mount], check=True)
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", mount], check=True)


@contextmanager
def worker(cluster: ProcessCluster, tmp_dir: Path) -> Iterator["subprocess.Popen[str]"]:
    """Run the worker ``sick`` with its default directory in `tmp_dir`."""
    cluster.run("cluster", "invite", "workers", "--role", "worker")
    command = [sys.executable, "-m", "raftd", "run", "--join-file", "workers.join", "--name", "sick"]
    env = cluster.environment | {"TMPDIR": str(tmp_dir)}
    with subprocess.Popen(command, cwd=cluster.home, env=env, stderr=subprocess.PIPE, text=True) as process:
        try:
            wait_until(lambda: "sick" in cluster.nodes(), 60, "the worker joins")
            yield process
        finally:
            process.terminate()
            print(process.communicate()[1])


def submit_job(cluster: ProcessCluster, count: int) -> str:
    (cluster.home / "in").write_bytes(bytes(300_000))
    script = "until [ -e $0 ]; do sleep 0.1; done; (cat in && echo {}) > out{}"
    files = ("--in", "in", "--out", "out{}")
    return cluster.submit("--array", f"1-{count}", *files, *shell(script), str(cluster.home / "go"))


def finish_job(cluster: ProcessCluster, job: str) -> None:
    (cluster.home / "go").touch()
    cluster.run("wait", job, "--timeout", "120s")


@pytest.mark.root
def test_no_task_fails_when_a_workers_disk_fills(cluster: ClusterFactory, tmp_path: Path) -> None:
    farm = cluster(1, "--slots", "1")
    with mounted(tmp_path / "disk", "-t", "tmpfs", "-o", "size=16m", "tmpfs") as disk, worker(farm, disk):
        job = submit_job(farm, 60)
        wait_until(lambda: list(disk.glob("*/data/work/*/*/in")), 60, "the worker runs a task")
        with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
            (disk / "filler").write_bytes(bytes(17 << 20))
        finish_job(farm, job)
        assert "sick is unhealthy" in farm.run("status", "--check", code=7).stdout
        assert "No space left" in farm.run("doctor", code=None).stdout

        farm.run("node", "cordon", "n1")
        submitted = farm.run("submit", "noop")
        assert "No space left" in submitted.stderr
        assert "No space left" in farm.run("task", "explain", "last").stdout
        (disk / "filler").unlink()
        farm.run("wait", "last", "--timeout", "60s")


@pytest.mark.requires("systemd-tmpfiles")
def test_no_task_fails_when_a_workers_directory_is_cleaned(cluster: ClusterFactory, tmp_path: Path) -> None:
    farm = cluster(1, "--slots", "1")
    farm.run("node", "cordon", "n1")
    with worker(farm, tmp_path) as process, Client(farm.endpoints()) as client:
        [data] = tmp_path.glob("raftd-*/data")
        job = submit_job(farm, 10)
        (tmp_path / "unprotected").touch()
        subprocess.run(
            ["systemd-tmpfiles", "--clean", "-"], input=f"e {tmp_path} - - - 0".encode(), check=True
        )
        assert not (tmp_path / "unprotected").exists()
        assert (data / "identity.json").exists()
        finish_job(farm, job)

        assert len(client.call(bytes, 1_400_000).result(60)) == 1_400_000
        for name in ("work", "attempts", "blobs"):  # other cleaners ignore the lock
            shutil.rmtree(data / name, ignore_errors=True)
        assert len(client.call(bytes, 1_500_000).result(60)) == 1_500_000
        finish_job(farm, submit_job(farm, 10))

        (data / "identity.json").unlink()
        assert process.wait(60) != 0
        assert process.stderr is not None
        assert "lost its identity" in process.stderr.read()


@pytest.mark.nightly
@pytest.mark.root
@pytest.mark.requires("fsfreeze", "mkfs.ext4", files=("/dev/loop-control",))
def test_drain_moves_a_task_off_a_leader_with_a_hung_disk(
    cluster: ClusterFactory, patient: tuple[str, str], tmp_path: Path
) -> None:
    farm = cluster(3, "--slots", "1", *patient)
    farm.run("node", "stop", "n1")
    image, directory = tmp_path / "image", farm.directory / "n1"
    subprocess.run(["mkfs.ext4", "-q", "-d", directory, image, "400M"], check=True)
    with mounted(directory, "-o", "loop", image):
        adopt_copy(directory / "data")
        farm.run("node", "start", "n1")
        farm.run("raft", "transfer-leader", "n1")
        farm.run("node", "cordon", "n2", "n3")
        task = farm.submit(*shell(f"while [ $RAFTD_NODE = n1 ]; do echo > {directory}/file; sleep 0.1; done"))
        wait_until((directory / "file").exists, 60, "the task runs")
        # Not after the freeze: n1 then steps down, which leaves the outcome of a pending change unknown.
        farm.run("node", "uncordon", "n2", "n3")
        with frozen(directory):
            farm.submit("noop", "--timeout", "60s")  # blocks n1's log
            wait_until(lambda: "n1 is unhealthy" in farm.run("status").stdout, 90, "the probe times out")
            assert farm.run("node", "declare-dead", "n1", code=None).code, "its lease is live"
            farm.run("node", "drain", "n1", "--deadline", "1s", "--timeout", "120s")
            farm.run("wait", task, "--timeout", "60s")
        wait_until(lambda: farm.run("status", "--check", code=None).code == 0, 60, "n1 recovers")
        farm.run("cluster", "stop")
