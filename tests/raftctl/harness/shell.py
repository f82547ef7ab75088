"""Running command lines in this process, against the fixture `cluster`."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import pytest

from raftctl.cli.dispatch import run
from raftctl.discovery import last
from tests.raftctl.harness.cluster import ThreadedCluster


@dataclass(frozen=True, slots=True)
class Ran:
    """The exit code and output of a command line."""

    code: int
    out: str
    err: str

    @property
    def value(self) -> Any:
        """Return the value that the command printed. Its stdout must be one JSON document."""
        return json.loads(self.out)


class Shell:
    """A shell that adds the addresses of the cluster to every command."""

    def __init__(self, cluster: ThreadedCluster, capture: pytest.CaptureFixture[str]) -> None:
        self._cluster = cluster
        self._capture = capture
        last.save_leader("")  # the leader of an earlier test may have had a port that this cluster has now

    def __call__(self, *words: str) -> Ran:
        addresses = ",".join(node.address for node in self._cluster.nodes.values() if not node.is_worker)
        code = run(["--address", addresses, *words])
        said = self._capture.readouterr()
        return Ran(code, said.out, said.err)


@pytest.fixture
def shell(cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str], joined: str) -> Shell:
    """Return a shell for the fixture `cluster`."""
    return Shell(cluster, capsys)
