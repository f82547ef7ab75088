"""Runs the SDK's private operations, which have no blocking versions."""

from collections.abc import Coroutine
from typing import Any, TypeVar

from raftctl.api.sync_client import Client

T = TypeVar("T")


def run_on(client: Client, operation: Coroutine[Any, Any, T]) -> T:
    """Run an operation on a blocking client's event loop, and return its result."""
    return client._thread.run(operation)
