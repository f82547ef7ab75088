"""Starts real Jupyter kernels."""

import importlib
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.process_cluster import ProcessCluster
from tests.support.sdk_programs import DEADLINE_S


@contextmanager
def kernel(cluster: ProcessCluster) -> Iterator[Any]:
    """Start a kernel, and yield its client. Kill it with SIGKILL at the end."""
    start = importlib.import_module("jupyter_client.manager").start_new_kernel
    manager, client = start(startup_timeout=DEADLINE_S, cwd=cluster.home, env=cluster.environment)
    try:
        yield client
    finally:
        client.stop_channels()
        # `shutdown_kernel` first sends Ctrl-C, which would cancel the job.
        manager.signal_kernel(signal.SIGKILL)
        manager.shutdown_kernel(now=True)
