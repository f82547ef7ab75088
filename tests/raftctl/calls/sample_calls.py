"""Functions for tests to call remotely, and a wait for their submission."""

from __future__ import annotations

from typing import Any

from raftctl.calls.futures import Future
from tests.support.waiting import wait_until

TIMEOUT_S = 20


def add(a: int, b: int) -> int:
    return a + b


def fail(message: str) -> None:
    raise ValueError(message)


def wait_until_accepted(future: Future[Any]) -> None:
    wait_until(lambda: future.task_id, TIMEOUT_S, "the call is accepted")
