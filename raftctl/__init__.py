"""The command line and the Python SDK of the scheduler.

``import raftctl`` is quick: gRPC is imported later, for example by ``from raftctl import Client``.
"""

from __future__ import annotations

import importlib

TYPE_CHECKING = False
"""The same as ``typing.TYPE_CHECKING``. Importing ``typing`` takes time, and until ``raftctl.cli.app.main`` runs,
Ctrl-C prints a traceback."""

if TYPE_CHECKING:
    from typing import Any

    from raftctl.client.calls.futures import Future
    from raftctl.client.models import ArrayRange, Backoff, Submission
    from raftctl.cluster.local_cluster import LocalCluster
    from raftctl.sdk import AsyncClient, Client, RaftExecutor

__version__ = "0.3.0.dev0"

__all__ = [
    "ArrayRange",
    "AsyncClient",
    "Backoff",
    "Client",
    "Future",
    "LocalCluster",
    "RaftExecutor",
    "Submission",
    "__version__",
]

_HOMES = {
    "ArrayRange": "raftctl.client.models",
    "AsyncClient": "raftctl.sdk",
    "Backoff": "raftctl.client.models",
    "Client": "raftctl.sdk",
    "Future": "raftctl.client.calls.futures",
    "LocalCluster": "raftctl.cluster.local_cluster",
    "RaftExecutor": "raftctl.sdk",
    "Submission": "raftctl.client.models",
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return __all__  # for tab completion
