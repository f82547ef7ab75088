"""Crash injection before each file system mutation, to show that an operation is safe to rerun."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from multiprocessing import get_context
from typing import NoReturn

import pytest

from tests.support import EFFORT

_KILLED = 9
_MUTATING_CALLS = (
    "ftruncate",
    "link",
    "mkdir",
    "open",
    "pwrite",
    "rename",
    "replace",
    "rmdir",
    "unlink",
    "write",
)


def run_in_new_process(function: Callable[..., None], *arguments: object) -> None:
    """Call a module-level function in a fresh single-threaded process, where it can fork safely."""
    process = get_context("spawn").Process(target=function, args=arguments)
    process.start()
    process.join()
    assert process.exitcode == 0, "the child process failed; see its stderr"


def kill_before_each_change(operation: Callable[[], None], is_complete: Callable[[], bool]) -> None:
    """Rerun ``operation``, killing it at a later mutation each time, until ``is_complete`` returns True.

    Call this through ``run_in_new_process``. Nightly runs cover every crash point; other runs skip some.
    """
    for count in range(0, 1000, max(1, 4 // EFFORT)):
        pid = os.fork()
        if not pid:
            _run(operation, count)
        _, status = os.waitpid(pid, 0)
        if is_complete():
            assert count > 10, "too few crash points were tested"
            return
        assert os.waitstatus_to_exitcode(status) == _KILLED
    raise AssertionError("the operation did not complete within 1000 mutations")


def _run(operation: Callable[[], None], count: int) -> NoReturn:
    """Call ``operation`` and exit the process after ``count`` mutations."""

    def count_mutation(_frame: object, event: str, function: object) -> None:
        nonlocal count
        if event == "c_call" and getattr(function, "__name__", "") in _MUTATING_CALLS:
            count -= 1
            if count < 0:
                os._exit(_KILLED)

    for name in ("fsync", "fdatasync"):  # slow, and a process crash loses no written data
        pytest.MonkeyPatch().setattr(os, name, lambda _: None)
    threading.setprofile(count_mutation)
    sys.setprofile(count_mutation)
    try:
        operation()
    finally:
        os._exit(0)
