"""Decides which idle interpreters must end before an attempt begins.

An interpreter keeps its GPU memory and its other memory between two calls, but the leader gives both to other tasks as
soon as a call has ended. These tasks may run in any slot. So raftd chooses the interpreters, and the slot of the new
attempt ends them and waits for this (``RunRequest.end_first``).
"""

from __future__ import annotations

from raftd.executor.slot_states import AttemptState
from raftd.slot.frames import InterpreterOwner
from raftd.slot.syscalls import ProcessId, is_running

_Place = tuple[int, InterpreterOwner]
"""A slot, and the owner of an interpreter. A slot has at most one interpreter for each owner."""


class IdleInterpreters:
    """The interpreters of a node whose attempts have asked for GPUs or memory."""

    def __init__(self) -> None:
        self._running: dict[AttemptState, _Place] = {}  # also programs
        self._kept: dict[_Place, ProcessId] = {}  # the one that was used last is at the end
        self._ending: tuple[ProcessId, ...] = ()

    def make_room(self, attempt: AttemptState, owner: InterpreterOwner) -> tuple[ProcessId, ...]:
        """Return the interpreters that must have ended before an attempt with GPUs or memory begins.

        If it needs a new process or whole GPUs, these are all other idle ones with one of its GPUs, and as many as
        needed to free its memory. Otherwise it gets nothing that its interpreter did not have before. So interpreters
        that share a GPU do not end each other between their calls.

        Earlier choices are repeated until they have ended: their slot must not use them again, and the attempt for
        which they were chosen may never begin.
        """
        place = self._running[attempt] = attempt.assignment.slot, owner
        has_whole_gpus = owner.gpus and not attempt.assignment.shares_gpu
        if has_whole_gpus or place not in self._kept or not is_running(self._kept[place]):
            self._kept = {other: process for other, process in self._kept.items() if is_running(process)}
            busy = set(self._running.values())
            booked_bytes = sum(its_owner.memory_bytes for _, its_owner in busy | self._kept.keys())
            for slot, other in [one for one in self._kept if one not in busy]:
                lacks_memory = owner.memory_bytes and booked_bytes > attempt.assignment.node_memory_bytes
                if (lacks_memory and other.memory_bytes) or set(other.gpus) & set(owner.gpus):
                    self._ending += (self._kept.pop((slot, other)),)
                    booked_bytes -= other.memory_bytes
        self._ending = tuple(filter(is_running, self._ending))
        return self._ending

    def on_ended(self, attempt: AttemptState) -> None:
        """Note that nothing of an attempt runs any more. Its interpreter may stay."""
        place = self._running.pop(attempt, None)
        if place is not None and attempt.report is not None and attempt.report.interpreter is not None:
            self._kept.pop(place, None)
            self._kept[place] = attempt.report.interpreter
