"""A rolling upgrade while clients work. Only ``scripts/nightly`` runs this file, because it takes minutes."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftd.base.formats import FORMAT
from tests.codec.formats import describe
from tests.e2e.conftest import COMMAND_TIMEOUT_S, ROOT, ClusterFactory, ProcessCluster

pytestmark = pytest.mark.timeout(900)

FUNCTIONS = """
import sys
from pathlib import Path
from time import sleep
from raftctl import RaftExecutor

def square(number):
    sleep(0.05)
    return number * number

rounds, stop = 0, Path(sys.argv[1])
with RaftExecutor() as pool:
    while not stop.exists():
        assert list(pool.map(square, range(8))) == [0, 1, 4, 9, 16, 25, 36, 49]
        rounds += 1
print(rounds)
"""

PROGRAMS = """
import subprocess, sys
from pathlib import Path

rounds, stop = 0, Path(sys.argv[1])
Path(sys.argv[2]).mkdir()
while not stop.exists():
    made = Path(sys.argv[2], str(rounds))
    Path(sys.argv[2], "in.txt").write_text(f"round {rounds}")
    raftctl = (sys.executable, "-m", "raftctl")
    script = "sleep 0.1; cat in.txt > {}.txt"
    submit = (*raftctl, "submit", "-q", "--wait", "--array", "0-3", "--in", f"{sys.argv[2]}/in.txt", "--out", "*.txt")
    job = subprocess.run((*submit, "shell", "--", "sh", "-c", script), check=True, capture_output=True, text=True)
    subprocess.run((*raftctl, "task", "result", job.stdout.split()[0], "--into", made), check=True, capture_output=True)
    found = sorted(path.read_text() for path in made.rglob("*.txt"))
    assert found == [f"round {rounds}"] * 4, found
    rounds += 1
print(rounds)
"""


class Installed:
    """One version of the project, which is used on a cluster."""

    def __init__(self, cluster: ProcessCluster, source: Path) -> None:
        self._cluster = cluster
        self._source = source
        self._environment = {**cluster.environment, "PYTHONPATH": str(source)}

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start Python with these arguments."""
        return subprocess.Popen(
            [sys.executable, *words],
            cwd=self._cluster.home,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *words: str, code: int = 0) -> str:
        """Run a command of raftctl, and return everything that it prints."""
        process = self.start("-m", "raftctl", *words)
        stdout, stderr = process.communicate(timeout=COMMAND_TIMEOUT_S)
        assert process.returncode == code, (
            f"raftctl {' '.join(words)}: {process.returncode}\n{stdout}\n{stderr}"
        )
        return stdout + stderr

    def nodes(self) -> set[str]:
        """Return the nodes that run this source code."""
        variable = f"PYTHONPATH={self._source}".encode()
        return {
            name
            for name in self._cluster.nodes()
            if variable in Path(f"/proc/{self._cluster.pid(name)}/environ").read_bytes().split(b"\0")
        }

    def format(self, *options: str) -> int:
        """Return the format of a cluster, after its leader has had the chance to use a newer one."""
        self.run("cluster", "wait", "--for", "healthy", *options)
        self.run("submit", "--wait", *options, "noop")
        return int(json.loads(self.run("version", "-o", "json", *options))["format"])


@contextmanager
def working(cluster: ProcessCluster, *versions: Installed) -> Iterator[None]:
    """Submit programs, files and functions with each of these versions until the end. Nothing may be lost or fail."""
    stop = cluster.home / "stop"
    clients = []
    for number, version in enumerate(versions):
        clients.append(version.start("-c", FUNCTIONS, str(stop)))
        clients.append(version.start("-c", PROGRAMS, str(stop), str(cluster.home / f"files{number}")))
    try:
        yield
        assert [client.poll() for client in clients] == [None] * len(clients), "they still work"
        stop.touch()
        for client in clients:
            stdout, stderr = client.communicate(timeout=COMMAND_TIMEOUT_S)
            assert client.returncode == 0, stderr
            assert int(stdout) > 0
    finally:
        for client in clients:
            client.kill()
            client.communicate()


def next_version(directory: Path) -> Path:
    """Copy this checkout as if its format had been released, and a later version had raised it."""
    for name in ("raftd", "raftctl"):
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
    formats = directory / "raftd/base/formats.py"
    formats.write_text(formats.read_text().replace(f"\nFORMAT = {FORMAT}\n", f"\nFORMAT = {FORMAT + 1}\n"))
    released = directory / f"raftd/codec/formats/{FORMAT}.json"
    released.parent.mkdir(exist_ok=True)
    released.write_text(json.dumps(describe()))
    return directory


def test_nodes_are_upgraded_one_after_the_other_while_the_cluster_works(
    cluster: ClusterFactory, tmp_path: Path, patient: tuple[str, str]
) -> None:
    made = cluster(0)
    old, new = Installed(made, ROOT), Installed(made, next_version(tmp_path / "new"))
    old.run("cluster", "up", "-n", "3", "--slots", "2", *patient)
    assert old.format() == FORMAT
    with working(made, old, new):
        new.run("node", "restart", "n1")
        new.run("node", "restart", "n2")
        assert (new.nodes(), old.nodes()) == ({"n1", "n2"}, {"n3"})
        old.run("node", "restart", "n1")
        assert old.nodes() == {"n1", "n3"}, "a node can go back until the last one has been upgraded"
        assert new.format() == FORMAT
        new.run("cluster", "restart", "--rolling", "--drain")
        assert new.nodes() == {"n1", "n2", "n3"}
        assert new.format() == FORMAT + 1
        assert f"has format {FORMAT + 1}" in old.run("node", "restart", "n1", code=1)
        new.run("node", "start", "n1")
    assert made.tasks("--state", "failed") == []
    assert made.tasks("--state", "cancelled") == []
