"""Accounts for the private copies of shared directories, which keep their disk space between calls."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from raftd.slot.system.proc_table import ProcessId, is_running


@dataclass(slots=True)
class _Copy:
    slot: int
    submitter_id: str
    size_bytes: int = 0


class CopySpace:
    """The space that this node's interpreters have claimed for their copies, in attempts that have finished."""

    def __init__(self) -> None:
        self._copies: dict[ProcessId, _Copy] = {}

    def add(self, interpreters: Iterable[ProcessId], slot: int, submitter_id: str, size_bytes: int) -> None:
        """Record an attempt's claim. `interpreters` are its program's in that slot, normally one."""
        self._remove_exited()
        for interpreter in interpreters:
            self._copies.setdefault(interpreter, _Copy(slot, submitter_id)).size_bytes += size_bytes

    def total_bytes(self) -> int:
        """Return the space that the copies take. A rewritten file counts again, which at worst causes a refusal."""
        self._remove_exited()
        return sum(copy.size_bytes for copy in self._copies.values())

    def select_victims(self, slot: int, submitter_id: str, is_idle: Callable[[int], bool]) -> set[ProcessId]:
        """Return the interpreters that must exit because a program's attempt did not fit in a slot.

        The leader fills the lowest free slot first, so the program's copies in lower slots will be used again.
        """
        return {
            interpreter
            for interpreter, copy in self._copies.items()
            if is_idle(copy.slot) and (copy.submitter_id != submitter_id or copy.slot >= slot)
        }

    def _remove_exited(self) -> None:
        self._copies = {process: copy for process, copy in self._copies.items() if is_running(process)}
