"""A named ``map`` in real Jupyter kernels. Only ``scripts/nightly`` runs this file, because it installs Jupyter."""

import importlib
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.e2e.conftest import ClusterFactory, ProcessCluster
from tests.e2e.test_named_map import FIRST, SECOND, wait_for_gate
from tests.e2e.test_sdk import DEADLINE_S

pytestmark = pytest.mark.check("jupyter")


@contextmanager
def kernel(made: ProcessCluster) -> Iterator[Any]:
    """Start a kernel, and yield its client. Kill it with SIGKILL at the end."""
    start = importlib.import_module("jupyter_client.manager").start_new_kernel
    manager, client = start(startup_timeout=DEADLINE_S, cwd=made.home, env=made.environment)
    try:
        yield client
    finally:
        client.stop_channels()
        manager.signal_kernel(
            signal.SIGKILL
        )  # `shutdown_kernel` first sends Ctrl-C, which would cancel the job
        manager.shutdown_kernel(now=True)


def test_a_new_kernel_gets_all_results(cluster: ClusterFactory) -> None:
    made = cluster(3)
    with kernel(made) as first:
        first.execute(FIRST)
        wait_for_gate(made)
    made.run("kill", made.leader())
    shown: list[Any] = []
    with kernel(made) as second:
        reply = second.execute_interactive(SECOND, timeout=DEADLINE_S, output_hook=shown.append)
    assert reply["content"]["status"] == "ok", reply["content"]
    assert "20/20, 0 running, 0 failed" in str(shown)
