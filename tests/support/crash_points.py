"""Kills a function before each of its changes of the disk, to show that it can be repeated after a crash."""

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
_CHANGES = ("ftruncate", "link", "mkdir", "open", "pwrite", "rename", "replace", "rmdir", "unlink", "write")


def in_new_process(function: Callable[..., None], *arguments: object) -> None:
    """Call a function of a test module in a new process, which has only one thread, so that it can fork."""
    process = get_context("spawn").Process(target=function, args=arguments)
    process.start()
    process.join()
    assert process.exitcode == 0, "the output has the reason"


def kill_before_each_change(act: Callable[[], None], is_complete: Callable[[], bool]) -> None:
    """Repeat ``act``, and kill it after more changes of the disk each time, until ``is_complete`` returns True.

    Call this with ``in_new_process``. The nightly tests do not skip any change.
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
    """Call ``act``, and end this process after this many changes."""

    def watch(_frame: object, event: str, called: object) -> None:
        nonlocal count
        if event == "c_call" and getattr(called, "__name__", "") in _CHANGES:
            count -= 1
            if count < 0:
                os._exit(_KILLED)

    for name in ("fsync", "fdatasync"):  # slow, and a killed process loses nothing that it has written
        pytest.MonkeyPatch().setattr(os, name, lambda _: None)
    threading.setprofile(watch)
    sys.setprofile(watch)
    try:
        act()
    finally:
        os._exit(0)
