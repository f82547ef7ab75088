"""What runs in the tasks of ``RaftExecutor.map``: one call, or a chunk of several calls of one function.

`run_single` and `run_chunk` report how long their calls took, so that the client can choose the size of the next chunks
(``raftctl.client.calls.chunk_core``).
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

from raftd.tasks import call_warnings
from raftd.tasks.context import LimitExceeded, NotStarted, TaskCancelled, current_context

SLOW_CALL_S = 0.05
"""A chunk stops after a call that has taken longer. The next ones may be slow, too, and other slots may be free."""
LIMIT_S = 0.3
"""A chunk stops after this long. It is three times the planned length, because a busy machine slows all calls down."""
RESULTS_BYTES = 1024 * 1024

Loader = Callable[[], tuple[Callable[..., Any], object, object]]
"""Unpickles a call that has the function, but not its arguments."""


class EachRow:
    """The function for chunks whose size the user has chosen. `name` becomes the name of their tasks."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = function
        self.__name__ = name

    def __call__(self, rows: Sequence[tuple[Any, ...]]) -> list[Any]:
        """Call the function with each tuple of arguments, and return the results."""
        return [self._function(*row) for row in rows]


def run_single(load_function: Loader, arguments: bytes) -> tuple[Any, float]:
    """Run one call. Return its result, and how many seconds it took. If it raises an exception, the task fails."""
    from raftd.tasks.main_program import load  # not at the top, because it loads cloudpickle

    start_s = time.monotonic()
    return load_function()[0](*load(arguments)), time.monotonic() - start_s


def run_chunk(load_function: Loader, rows: Sequence[bytes]) -> tuple[list[tuple[bool, bytes]], float]:
    """Run calls one after the other, until `SLOW_CALL_S`, `LIMIT_S` or `RESULTS_BYTES` is exceeded.

    Results must not depend on the chunks. So each call gets its own copy of the function, and the chunk stops after a
    call that has changed its `_process_state`.

    Args:
        rows: the pickled arguments of each call.

    Returns:
        For each call that ran, whether it succeeded, and its pickled result or exception. Then the seconds that they
        took. No call runs if this task has crashed before, because one of them may be the cause.
    """
    from raftd.tasks.builtin import describe_exception
    from raftd.tasks.main_program import load, missing_module
    from raftd.tasks.pickles import dump_result

    outcomes: list[tuple[bool, bytes]] = []
    pid, start_s, size_bytes = os.getpid(), time.monotonic(), 0
    initial_state = _process_state()
    now_s = start_s
    for arguments in () if current_context().crashes else rows:
        try:
            function = load_function()[0]
            outcomes.append((True, call_warnings.add_to(dump_result(function(*load(arguments))))))
        except BaseException as error:  # also SystemExit, because the submitter waits for a result
            if isinstance(error, NotStarted | TaskCancelled | LimitExceeded) or os.getpid() != pid:
                raise
            if missing_module(error):
                if outcomes:
                    break  # the client sends this call again, as the first one of a task
                raise
            hint = f"the output of this call and its chunk: raftctl logs {current_context().task_id}\n"
            outcomes.append((False, describe_exception(error, hint)[0]))
        size_bytes += len(outcomes[-1][1])
        previous_s, now_s = now_s, time.monotonic()
        should_stop = (
            now_s - previous_s > SLOW_CALL_S or now_s - start_s > LIMIT_S or _process_state() != initial_state
        )
        # A child process that the function has forked must not run the other calls, too.
        if should_stop or size_bytes > RESULTS_BYTES or os.getpid() != pid:
            break
    return outcomes, time.monotonic() - start_s


def _process_state() -> object:
    """Return what a call may change, and what the interpreter restores only for the next task."""
    try:
        # os.environ.copy() would take several times as long as a short call.
        return os.getcwd(), dict(getattr(os.environ, "_data", os.environ)), sys.stdout, sys.stderr
    except OSError:  # the directory was deleted
        return None
