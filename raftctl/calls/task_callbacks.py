"""Warns about done callbacks that outlive their task. Its token expires, so their calls are sent late or never."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from raftctl.base.text import pluralize
from raftctl.client.routing.channels import attempt_token, in_function_task

log = logging.getLogger(__name__)  # warnings go to stderr by default

WAIT_S = 1.0
"""How long a task waits for the callbacks of done futures, since ``result()`` returns before they run."""

_unfinished: dict[threading.Event, Future[Any]] = {}


def track(callback: Callable[[Any], object], future: Future[Any]) -> Callable[[Any], object]:
    """Return the callback, wrapped to record its completion if a task's own code added it."""
    if not (attempt_token() and in_function_task()):
        return callback
    if str(getattr(callback, "__module__", "")).startswith(("asyncio.", "joblib.")):
        return callback
    finished = threading.Event()
    _unfinished[finished] = future

    def run(done: Future[Any]) -> None:
        try:
            callback(done)
        finally:
            _unfinished.pop(finished, None)
            finished.set()

    return run


def finish_task() -> None:
    """Wait briefly for the callbacks that are due, and warn about the rest."""
    deadline_s = time.monotonic() + WAIT_S
    for finished, future in _unfinished.copy().items():
        if future.done():
            finished.wait(deadline_s - time.monotonic())
    if count := len(_unfinished):
        _unfinished.clear()
        log.warning(
            "this task finished before %s; a call made by such a callback is sent during a later task, or never\n"
            "try: wait for the callback, or pass the future as an argument instead",
            pluralize(count, "done callback"),
        )
