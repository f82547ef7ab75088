"""The order in which a stopped program's processes receive SIGTERM.

A program may need a helper while it saves its state. For example, rootless Apptainer serves the container's files from
``squashfuse_ll``, in another process group. The program's own group therefore goes first. But other groups may also
hold the real work, as under ``timeout`` or ``setsid``, so they follow once that group is empty, or at a deadline.
"""

from __future__ import annotations

import os
import signal

from raftd.slot.system import killing, lease_clock, proc_table
from raftd.slot.system.children import ChildReaper


class Termination:
    """Sends SIGTERM once to each of a program's processes, except to those that its handlers start.

    Args:
        pgid: the program's process group.
    """

    def __init__(self, children: ChildReaper, pgid: int) -> None:
        self._children = children
        self._pgid = pgid
        self._spared_pids: set[int] = set()
        self._deadline_ms = 0

    @property
    def is_pending(self) -> bool:
        """Whether some processes still await their signal from `poll`."""
        return bool(self._spared_pids)

    def begin(self, delay_ms: int) -> None:
        """Signal the program's process group, and spare the others for at most `delay_ms`."""
        pids = self._children.list_task_processes()
        self._spared_pids = {pid for pid in pids if delay_ms > 0 and _get_group(pid) != self._pgid}
        self._deadline_ms = lease_clock.boottime_ms() + delay_ms
        killing.send_signal([pid for pid in pids if pid not in self._spared_pids], signal.SIGTERM)
        killing.send_signal(pids, signal.SIGCONT)  # a suspended process handles SIGTERM only after SIGCONT

    def poll(self) -> None:
        """Signal the spared processes and their descendants if it is time."""
        if not self._spared_pids:
            return
        pids = self._children.list_task_processes()
        if lease_clock.boottime_ms() >= self._deadline_ms or self._pgid not in map(_get_group, pids):
            targets = self._spared_pids | proc_table.descendants(
                self._spared_pids, proc_table.process_table()
            )
            killing.send_signal([pid for pid in pids if pid in targets], signal.SIGTERM)
            self._spared_pids = set()


def _get_group(pid: int) -> int | None:
    try:
        return os.getpgid(pid)
    except (ProcessLookupError, PermissionError):
        return None
