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
    assert process.exitcode == 0, "the output has the reason"


def kill_before_each_change(act: Callable[[], None], is_complete: Callable[[], bool]) -> None:
    """Rerun ``act``, killing it at a later mutation each time, until ``is_complete`` returns True.

    Call this through ``run_in_new_process``. Nightly runs cover every crash point; other runs skip some.
    """
    for count in range(0, 1000, max(1, 4 // EFFORT)):
        process = os.fork()
        if not process:
            _run(act, count)
        _, status = os.waitpid(process, 0)
        if is_complete():
            assert count > 10, "it was hardly ever killed"
            return
        assert os.waitstatus_to_exitcode(status) == _KILLED
    raise AssertionError("it needs more changes than expected")


def _run(act: Callable[[], None], count: int) -> NoReturn:
    """Call ``act`` and exit the process after ``count`` mutations."""

    def watch(_frame: object, event: str, called: object) -> None:
        nonlocal count
        if event == "c_call" and getattr(called, "__name__", "") in _MUTATING_CALLS:
            count -= 1
            if count < 0:
                os._exit(_KILLED)

    for name in ("fsync", "fdatasync"):  # slow, and a process crash loses no written data
        pytest.MonkeyPatch().setattr(os, name, lambda _: None)
    threading.setprofile(watch)
    sys.setprofile(watch)
    try:
        act()
    finally:
        os._exit(0)
