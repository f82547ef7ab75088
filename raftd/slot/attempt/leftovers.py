"""Detects the threads and child processes that a failed attempt leaves behind.

They could corrupt later attempts or overlap with the task's own retry, so the interpreter is then replaced. Whatever
already existed when the attempt began does not count. Neither do native threads, such as a BLAS pool.

Replacing the interpreter after every failure would make a map with many bad items keep reloading its model.
"""

from __future__ import annotations

import sys
import threading
from typing import Any

from raftd.slot.system import proc_table


def list_children() -> set[int]:
    """Return the child processes of all Python threads."""
    return proc_table.child_pids(thread.native_id for thread in threading.enumerate() if thread.native_id)


def _list_workers() -> set[Any]:
    """Return all ``Thread`` and ``multiprocessing.Process`` objects. A fork server's processes are not our children."""
    return {*threading.enumerate(), *getattr(sys.modules.get("multiprocessing.process"), "_children", ())}


class LeftoverTracker:
    """Tracks one attempt's leftovers.

    Attributes:
        were_found: whether the interpreter must be replaced when the attempt finishes.
        earlier_children: the pids of the child processes that existed when the attempt began.
    """

    def __init__(self) -> None:
        self.were_found = False
        self._is_checked = False
        self.reset()

    def reset(self) -> None:
        """Exempt everything that exists now. Without children, this costs one system call."""
        self._workers = _list_workers()
        self.earlier_children = list_children()

    def check_attempt(self) -> None:
        """Handle the attempt's failure. Idempotent."""
        if not self._is_checked:
            self._is_checked = True
            self._check()

    def list_earlier_threads(self) -> list[threading.Thread]:
        """Return the threads of earlier attempts that Python would join at exit."""
        threads = self._workers.intersection(threading.enumerate()) - {threading.main_thread()}
        return [thread for thread in threads if not thread.daemon]

    def _check(self) -> None:
        self.were_found = self.were_found or self._has_new_work()

    def _has_new_work(self) -> bool:
        """Return whether a newer thread or child process is running."""
        if any(worker.is_alive() for worker in _list_workers() - self._workers):
            return True
        try:
            new_pids = list_children() - self.earlier_children
            return bool(new_pids and new_pids & proc_table.process_table().keys())  # zombies are harmless
        except OSError:  # the task used up the descriptors
            return True
