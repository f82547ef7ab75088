"""The client identity that a program attaches to all its tasks."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftctl.client.process.identity import current_submitter_id
from raftctl.client.submission import Submission
from raftctl.client.sync_client import Client
from raftd.tasks import runtime_env
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.functions import FunctionRunner

DEADLINE_S = 20


def test_every_submission_names_the_program(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def submit() -> set[str]:
        """Submit tasks in every way. Return the names of their programs."""
        earlier = cluster.tasks.keys()
        client.submit(Submission("noop"))
        client.submit(Submission("sleep", ("1",), array=range(1, 3)))
        client.submit_many([Submission("noop"), Submission("shell", ("true",), env={"A": "1"})])
        client.call(abs, -1).result(DEADLINE_S)
        programs = [cluster.spec(task_id).submitter_id for task_id in cluster.tasks.keys() - earlier]
        assert len(programs) == 6
        return set(programs)

    with FunctionRunner(cluster), Client(cluster.endpoints) as client:
        assert submit() == {current_submitter_id()}
    # In a slot, functions belong to the program that has submitted the function which calls them.
    monkeypatch.setattr(runtime_env._program, "name", "program.7")
    with FunctionRunner(cluster), Client(cluster.endpoints) as client:
        assert submit() == {"program.7"}


FORK = """
import os
from raftctl.client.process.identity import current_submitter_id
before = current_submitter_id()
if child := os.fork():
    os.waitpid(child, 0)
print(os.getpid(), current_submitter_id(), current_submitter_id() == before, flush=True)
"""


def test_a_fork_is_another_program() -> None:
    shown = subprocess.run([sys.executable, "-c", FORK], stdout=subprocess.PIPE, text=True, check=True).stdout
    names = set()
    for line, is_same in zip(shown.splitlines(), ("False", "True"), strict=True):
        pid, name, *same = line.split()
        assert same == [is_same]
        assert name.endswith(f".{pid}"), "the nodes of a local cluster notice when the program has ended"
        names.add(name.partition(".")[0])
    assert len(names) == 2
