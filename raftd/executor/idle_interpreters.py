"""Decides which idle interpreters must end before an attempt begins.

An interpreter keeps its GPU memory and its other memory between two calls, but the leader gives both to other tasks as
soon as a call has ended. These tasks may run in any slot. So raftd chooses the interpreters, and the slot of the new
attempt ends them and waits for this (``RunRequest.end_first``).
"""

from __future__ import annotations

from raftd.executor.slot_states import AttemptState
from raftd.slot.frames import InterpreterOwner
from raftd.slot.syscalls import ProcessId, is_running

_Key = tuple[int, InterpreterOwner]
"""A slot, and the owner of an interpreter. A slot has at most one interpreter for each owner."""


class IdleInterpreters:
    """The interpreters of a node whose attempts have asked for GPUs or memory."""

    def __init__(self) -> None:
        self._running: dict[AttemptState, _Key] = {}  # also programs
        self._cached: dict[_Key, ProcessId] = {}  # the one that was used last is at the end
        self._evicting: tuple[ProcessId, ...] = ()

    def evict_for(self, attempt: AttemptState, owner: InterpreterOwner) -> tuple[ProcessId, ...]:
        """Return the interpreters that must have ended before an attempt with GPUs or memory begins.

        If it needs a new process or whole GPUs, these are all other idle ones with one of its GPUs, and as many as
        needed to free its memory. Otherwise it gets nothing that its interpreter did not have before. So interpreters
        that share a GPU do not end each other between their calls.

        Earlier choices are repeated until they have ended: their slot must not use them again, and the attempt for
        which they were chosen may never begin.
        """
        key = self._running[attempt] = attempt.assignment.slot, owner
        has_whole_gpus = owner.gpus and not attempt.assignment.shares_gpu
        if has_whole_gpus or key not in self._cached or not is_running(self._cached[key]):
            self._cached = {other: process for other, process in self._cached.items() if is_running(process)}
            busy = set(self._running.values())
            reserved_bytes = sum(holder.memory_bytes for _, holder in busy | self._cached.keys())
            for slot, other in [entry for entry in self._cached if entry not in busy]:
                is_over_limit = owner.memory_bytes and reserved_bytes > attempt.assignment.node_memory_bytes
                if (is_over_limit and other.memory_bytes) or set(other.gpus) & set(owner.gpus):
                    self._evicting += (self._cached.pop((slot, other)),)
                    reserved_bytes -= other.memory_bytes
        self._evicting = tuple(filter(is_running, self._evicting))
        return self._evicting

    def on_ended(self, attempt: AttemptState) -> None:
        """Note that nothing of an attempt runs any more. Its interpreter may stay."""
        key = self._running.pop(attempt, None)
        if key is not None and attempt.report is not None and attempt.report.interpreter is not None:
            self._cached.pop(key, None)
            self._cached[key] = attempt.report.interpreter
