"""Detects the asyncio tasks, ``to_thread`` work, threads and child processes that a failed call leaves behind.

They could corrupt later calls or overlap with the call's own retry, so the interpreter is then replaced. Whatever
already existed when the call began does not count. Neither do native threads, such as a BLAS pool.
"""

from __future__ import annotations

import sys
import threading
from typing import Any

from raftd.slot.system import proc_table
from raftd.tasks.context import Leftovers
from raftd.tasks.python import coroutines


class _Baseline:
    """The threads and child processes that exist now. Without children, this costs one system call."""

    def __init__(self) -> None:
        self.workers = _list_workers()
        self.executor_work = coroutines.executor_work()
        self.child_pids = list_children()

    def is_exceeded(self) -> bool:
        """Return whether a newer thread, child process or default executor job is running."""
        if coroutines.executor_work() - self.executor_work:
            return True
        if any(worker.is_alive() for worker in _list_workers() - self.workers):
            return True
        try:
            new_pids = list_children() - self.child_pids
            return bool(new_pids and new_pids & proc_table.process_table().keys())  # zombies are harmless
        except OSError:  # the call used up the descriptors
            return True


def list_children() -> set[int]:
    """Return the child processes of all Python threads."""
    return proc_table.child_pids(thread.native_id for thread in threading.enumerate() if thread.native_id)


def _list_workers() -> set[Any]:
    """Return all ``Thread`` and ``multiprocessing.Process`` objects. A fork server's processes are not our children."""
    return {*threading.enumerate(), *getattr(sys.modules.get("multiprocessing.process"), "_children", ())}


class LeftoverTracker(Leftovers):
    """Tracks one attempt's leftovers.

    Attributes:
        were_found: whether the interpreter must be replaced when the attempt finishes.
    """

    def __init__(self) -> None:
        self.were_found = False
        self._is_checked = False
        self.reset()

    def reset(self) -> None:
        """Exempt everything that exists now."""
        self._baseline = _Baseline()
        self._attempt_tasks = self._call_tasks = coroutines.paused_tasks()

    def begin_call(self) -> None:
        """Note that a chunk's next call begins.

        Threads and children count from the attempt's start, because listing them can cost far more than a short call.
        """
        self._call_tasks = coroutines.paused_tasks()

    def check_call(self) -> bool:
        """Handle the failure of a call in a chunk. Return ``were_found``."""
        self._check(self._call_tasks)
        return self.were_found

    def check_attempt(self) -> None:
        """Handle the attempt's failure. A retry reruns all its calls, so all their leftovers count. Idempotent."""
        if not self._is_checked:
            self._is_checked = True
            self._check(self._attempt_tasks)

    def list_earlier_threads(self) -> list[threading.Thread]:
        """Return the threads of earlier calls and the initializer that Python would join at exit."""
        threads = self._baseline.workers.intersection(threading.enumerate()) - {threading.main_thread()}
        if all(future.done() for future in self._baseline.executor_work):
            threads -= coroutines.executor_threads()  # each is idle, or runs a leftover
        return [thread for thread in threads if not thread.daemon]

    def list_earlier_children(self) -> set[int]:
        """Return the pids of the child processes that existed when the attempt began."""
        return self._baseline.child_pids

    def _check(self, old_tasks: set[Any]) -> None:
        if coroutines.paused_tasks() - old_tasks:
            self.were_found = True
            coroutines.cancel_tasks(keep=old_tasks)
        self.were_found = self.were_found or self._baseline.is_exceeded()
