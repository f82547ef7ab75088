"""The command line and the Python SDK of the scheduler.

The classes of the SDK are imported at their first use. The processes that run functions import this package too, and
must not load gRPC.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.calls.futures import Future
    from raftctl.client.executor import RaftExecutor
    from raftctl.client.models import ArrayRange, Backoff, Submission
    from raftctl.client.sync_client import Client
    from raftctl.cluster.local_cluster import LocalCluster

__version__ = "0.4.0.dev0"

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
    "AsyncClient": "raftctl.client.async_client",
    "Backoff": "raftctl.client.models",
    "Client": "raftctl.client.sync_client",
    "Future": "raftctl.client.calls.futures",
    "LocalCluster": "raftctl.cluster.local_cluster",
    "RaftExecutor": "raftctl.client.executor",
    "Submission": "raftctl.client.models",
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return __all__  # for tab completion
