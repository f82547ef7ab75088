"""Runs command lines in-process against the `cluster` fixture."""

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
class CommandResult:
    """The exit code and output of a command line."""

    code: int
    out: str
    err: str

    def json(self) -> Any:
        """Parse stdout as one JSON document."""
        return json.loads(self.out)


def strip_target(text: str, addresses: str) -> str:
    """Remove the harness's ``--address`` from hints, because the ports vary. test_hints.py covers the flags."""
    prefix = f"raftctl --address {addresses} "
    return text.replace(f" (for this cluster, use: {prefix}...)", "").replace(prefix, "raftctl ")


class CliRunner:
    """Runs commands with the cluster's ``--address`` option prepended."""

    def __init__(self, cluster: ThreadedCluster, capture: pytest.CaptureFixture[str]) -> None:
        self._cluster = cluster
        self._capture = capture
        last.save_leader("")  # this cluster may reuse the port of an earlier test's cached leader

    def __call__(self, *args: str) -> CommandResult:
        addresses = ",".join(node.address for node in self._cluster.nodes.values() if not node.is_worker)
        code = run(["--address", addresses, *args])
        captured = self._capture.readouterr()
        out, err = (strip_target(text, addresses) for text in captured)
        return CommandResult(code, out, err)


Raftctl = Callable[..., CommandResult]


def use_invitation(cluster: ThreadedCluster, join_path: str, name: str, role: str) -> None:
    """Switch the CLI's join file to a new invitation."""
    token = cluster.invite(name, role).token
    content = replace(join_file.read(Path(join_path)), name=name, role=role, token=token, signing_key="")
    join_file.write(Path(join_path), content, replace=True)


class BackgroundCommand:
    """A command that runs on a thread, concurrently with the test."""

    def __init__(self, cli: CliRunner, *args: str) -> None:
        self._results: list[CommandResult] = []
        self._thread = threading.Thread(target=lambda: self._results.append(cli(*args)), daemon=True)
        self._thread.start()

    def result(self) -> CommandResult:
        self._thread.join(20)
        return self._results[0]
