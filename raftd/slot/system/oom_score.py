"""Biases the OOM killer's choice of victim (Linux only).

The kernel kills the process with the largest share of memory, in thousandths, plus its ``oom_score_adj``. From low to
high, that value ranks raftd, then slots and tasks that requested memory, then tasks that requested none.

Without privileges, a process can raise its value, and lower it only to the last one that a privileged process set.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO

FILE = "/proc/self/oom_score_adj"
IS_ADJUSTABLE = os.access(FILE, os.W_OK)
"""False outside Linux, and if /proc is read-only."""

_MAX = 1_000
_STEP = 500
"""The distance between ranks, if there is room. It counts as half of the memory, so small tasks die before raftd."""


def leave_room_for_tasks() -> None:
    """In raftd, lower a value near the maximum just enough to fit the two higher ranks, if that is permitted."""
    if IS_ADJUSTABLE:
        with suppress(PermissionError), _open() as file:  # the ranks then coincide
            if int(file.read()) > _MAX - 2:
                _write(file, _MAX - 2)


def raise_for_slot() -> None:
    """In a new slot, rank this process and its descendants above raftd, at most halfway to the maximum."""
    if IS_ADJUSTABLE:
        with _open() as file:
            score = int(file.read())
            _write(file, score + min(_STEP, (_MAX - score + 1) // 2))


@contextmanager
def for_task(requested_bytes: int) -> Iterator[None]:
    """In a slot, rank the processes that start in this block by their task's memory request.

    They inherit the value. Setting it afterwards would miss their first children, and a ``preexec_fn`` is slow.
    """
    if requested_bytes or not IS_ADJUSTABLE:
        yield
        return
    with _open() as file:
        score = int(file.read())
        _write(file, min(score + _STEP, _MAX))
        try:
            yield
        finally:
            _write(file, score)


def _open() -> FileIO:
    return FileIO(FILE, "r+")


def _write(file: FileIO, score: int) -> None:
    file.seek(0)
    file.write(b"%d" % score)
