"""Function calls on nodes that are missing a module or are labelled with a different Python version.

The cluster has two nodes, and the module ``abacus`` does not exist. ``int`` serves as a function that does nothing.
"""

import os
from concurrent.futures import BrokenExecutor
from importlib import import_module
from typing import Any

import pytest

from raftctl import Client, RaftExecutor
from raftd.errors import InvalidArguments
from raftd.tasks.builtin import PYTHON_VERSION
from tests.support.process_cluster import ProcessCluster
from tests.support.waiting import wait_until


class MissingOn:
    """Unpickles to the node name, or fails with a missing module on the given nodes."""

    def __init__(self, *nodes: str) -> None:
        self._nodes = nodes

    def __reduce__(self) -> tuple[Any, ...]:
        nodes = self._nodes

        def load() -> object:
            node = os.environ["RAFTD_NODE"]
            return import_module("abacus") if node in nodes else node

        return load, ()


@pytest.fixture(autouse=True)
def nodes(small_cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make the cluster this process's default, and return its node names."""
    for key, value in small_cluster.environment.items():
        monkeypatch.setenv(key, value)
    return sorted(small_cluster.nodes())


@pytest.mark.parametrize("options", [{}, {"name": "named"}], ids=["unnamed", "named"])
def test_calls_move_to_node_with_required_module(nodes: list[str], options: Any) -> None:
    without_module, with_module = nodes[:2]
    # Nodes are excluded per program. With an initializer, the executor counts as a new program.
    with RaftExecutor(initializer=int, **options) as executor:
        executing_nodes = set(executor.map(str, [MissingOn(without_module)] * 20, timeout=60))
    assert executing_nodes == {with_module}


def test_import_error_lists_nodes_missing_module(nodes: list[str]) -> None:
    message = f"'abacus'; the module is missing on {', '.join(nodes)}; .*project="
    with RaftExecutor() as executor:
        with pytest.raises(ModuleNotFoundError, match=message):
            executor.submit(str, MissingOn(*nodes)).result(timeout=60)

        # An import inside the call is an ordinary exception.
        with pytest.raises(ModuleNotFoundError, match=r"'abacus'\nin .*task t.* on node"):
            executor.submit(import_module, "abacus").result(timeout=60)

    # An import in the initializer breaks the executor.
    with (
        RaftExecutor(initializer=import_module, initargs=("abacus",)) as executor,
        pytest.raises(BrokenExecutor, match=message),
    ):
        executor.submit(int).result(timeout=60)


def test_missing_module_is_named_while_call_waits_for_busy_node(
    small_cluster: ProcessCluster, nodes: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    slots = small_cluster.nodes()[nodes[0]]["slots"]
    blocker = small_cluster.submit("sleep", "1000", "--cpus", str(slots))
    wait_until(lambda: small_cluster.task(blocker)["state"] == "running", timeout_s=60, what="a node is busy")
    with RaftExecutor(initializer=int) as executor:
        future = executor.submit(str, MissingOn(*nodes))
        try:
            wait_until(lambda: "module abacus" in caplog.text, timeout_s=60, what="the note is printed")
            assert "module abacus" in small_cluster.run("status").stdout
            assert "module abacus" in small_cluster.run("task", "explain", str(future.task_id)).stdout
        finally:
            small_cluster.run("cancel", blocker)
        assert isinstance(future.exception(timeout=60), ModuleNotFoundError)


def test_python_mismatch_rejects_local_call_and_queues_remote_call(
    small_cluster: ProcessCluster, nodes: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    # A client that connects by address treats the cluster as remote, where a suitable node may still join.
    address = small_cluster.nodes()[nodes[0]]["address"]
    with Client() as local, RaftExecutor(cluster=small_cluster.endpoints(address)) as remote:
        try:
            for node in nodes:
                local.admin.set_labels(node, labels={"python": "2.7"})
            with pytest.raises(InvalidArguments, match=r"the nodes have Python 2\.7"):
                local.call(int).result(timeout=60)

            future = remote.submit(abs, -1)
            note = f"is waiting for a node with Python {PYTHON_VERSION}; the nodes have 2.7"
            wait_until(lambda: note in caplog.text, timeout_s=60, what="the note is printed")
        finally:
            for node in nodes:
                local.admin.set_labels(node, remove=["python"])
        assert future.result(timeout=60) == 1
