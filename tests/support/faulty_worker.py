"""A worker on a file system of its own, which a test can fill or freeze."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.process_cluster import ProcessCluster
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
def run_worker(cluster: ProcessCluster, tmp_dir: Path) -> Iterator["subprocess.Popen[str]"]:
    """Run the worker ``faulty`` with its default directory in `tmp_dir`."""
    cluster.run("cluster", "invite", "workers", "--role", "worker")
    command = [sys.executable, "-m", "raftd", "run", "--join-file", "workers.join", "--name", "faulty"]
    env = cluster.environment | {"TMPDIR": str(tmp_dir)}
    with subprocess.Popen(command, cwd=cluster.home, env=env, stderr=subprocess.PIPE, text=True) as process:
        try:
            wait_until(lambda: "faulty" in cluster.nodes(), timeout_s=60, what="the worker joins")
            yield process
        finally:
            process.terminate()
            print(process.communicate()[1])
