"""Splits a cancellation, pause or priority change that is too large for one log entry.

An array normally has at most ``Settings.array_window`` unfinished records, but a retry can requeue many more. Updating
them in one entry would block every node for seconds.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from msgspec.structs import replace

from raftd.scheduler.rules.retries import MAX_VISITED
from raftd.scheduler.state.commands import Cancel, SetPaused, SetPriority
from raftd.scheduler.state.model import Task
from raftd.scheduler.state.replicated import State

ControlCommand: TypeAlias = Cancel | SetPriority | SetPaused


def excess_batches(state: State, command: ControlCommand) -> Iterator[list[ControlCommand]]:
    """Yield per-task commands for a job's records beyond ``array_window``, to propose before the job's own command.

    Tasks that need no change are omitted, so that a resent request continues where it was interrupted.
    """
    job, array_window = state.jobs.get(command.job_id or 0), state.settings.array_window
    if job is None or job.id not in state.arrays or job.unfinished_count <= array_window:
        return
    task_ids, size = state.tasks.unfinished(job.task_ids)[array_window:], min(array_window, MAX_VISITED)
    for start in range(0, len(task_ids), size):
        tasks = filter(None, map(state.tasks.get, task_ids[start : start + size]))
        if batch := [
            replace(command, task_id=task.id, job_id=None) for task in tasks if _changes(command, task)
        ]:
            yield batch


def _changes(command: ControlCommand, task: Task) -> bool:
    match command:
        case SetPaused():
            return task.spec.paused != command.paused
        case SetPriority():
            return task.spec.priority != command.priority
        case Cancel():
            return not task.state.terminal
