"""The SDK: clients that find the leader, remember it, and repeat requests with the same request id.

The classes here need the addresses of the nodes (`raftctl.discovery.endpoints.Endpoints`); ``raftctl.Client``,
``raftctl.AsyncClient`` and ``raftctl.RaftExecutor`` also find a cluster by its name. Names are imported when they
are used, so importing the package is quick.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.executor import RaftExecutor
    from raftctl.client.sync_client import Client

__all__ = ["AsyncClient", "Client", "RaftExecutor"]

_HOMES = {
    "AsyncClient": "raftctl.client.async_client",
    "Client": "raftctl.client.sync_client",
    "RaftExecutor": "raftctl.client.executor",
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name]), name)
