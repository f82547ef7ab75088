"""Lets the test process act as a task."""

from pathlib import Path

import pytest
from msgspec import json

from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.commands import Retry
from raftd.spec.checkpoints import CHECKPOINT_VARIABLE, CheckpointContext
from tests.raftctl.harness.cluster import ThreadedCluster


def enter_task(cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, priority: int = 0) -> None:
    """Give this process the environment variables of a new task that runs on n1."""
    cluster.submit()
    new_task_id = f"t{len(cluster.tasks)}"
    for name, value in cluster.start_task(new_task_id).credentials.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("RAFTD_PRIORITY", str(priority))


class Attempts:
    """Makes this process the successive attempts of t1, each in a new working directory."""

    def __init__(self, cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        self._cluster = cluster
        self._monkeypatch = monkeypatch
        self._directory = directory
        self._variables: dict[str, str] = {}

    def begin(self, *, is_private: bool = True) -> None:
        """Start the pending task, and take on its environment."""
        request = self._cluster.start_task("t1")
        (workdir := self._directory / request.token).mkdir()
        self._monkeypatch.chdir(workdir)
        context = CheckpointContext(
            bytes(workdir) + b".checkpoint",
            bytes(workdir) if is_private else b"",
            False,
            request.resume_from,
            bytes(workdir) if is_private and request.edition else b"",
            request.outputs,
            request.credentials["RAFTCTL_ADDRESS"] if request.edition else "",
        )
        Path(token_file := f"{workdir}.token").write_text(request.credentials["RAFTCTL_TOKEN"])
        self._variables = request.environment({}, token_file) | {
            CHECKPOINT_VARIABLE: json.encode(context).decode()
        }
        for name, value in self._variables.items():
            self._monkeypatch.setenv(name, value)

    def leave(self) -> None:
        """Become an ordinary client again."""
        for name in self._variables:
            self._monkeypatch.delenv(name, raising=False)

    def fail(self) -> None:
        """Fail the task."""
        self.leave()
        self._cluster.finish_task("t1", pb.TASK_STATE_FAILED, reason="exit status 1")

    def restart(self, *, fresh: bool = False, is_private: bool = True) -> None:
        """Fail and retry the task, and begin its next attempt."""
        self.fail()
        self._cluster.propose(Retry(1, f"retry-{self._cluster.index}", bytes(16), 0, fresh=fresh))
        self.begin(is_private=is_private)
