"""Running command lines in this process, against the fixture `cluster`."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftctl.cli.dispatch import run
from raftctl.discovery import last
from raftd.security import join_file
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
        # Hints repeat the flag that this shell added. test_hints.py covers that.
        out, err = (text.replace(f"raftctl --address {addresses} ", "raftctl ") for text in said)
        return Ran(code, out, err)


Raftctl = Callable[..., Ran]


def use_invitation(cluster: ThreadedCluster, joined: str, name: str, role: str) -> None:
    """Replace the join file of the shell by that of a new invitation."""
    token = cluster.invite(name, role).token
    content = replace(join_file.read(Path(joined)), name=name, role=role, token=token, signing_key="")
    join_file.write(Path(joined), content, replace=True)


class BackgroundCommand:
    """A command that runs in a thread, so that the test can act meanwhile."""

    def __init__(self, shell: Shell, *words: str) -> None:
        self._ran: list[Ran] = []
        self._thread = threading.Thread(target=lambda: self._ran.append(shell(*words)), daemon=True)
        self._thread.start()

    def result(self) -> Ran:
        self._thread.join(20)
        return self._ran[0]
