"""Splits a cancellation, pause or priority change into log entries that each change few tasks.

Applying an entry blocks the event loop, and a leader that sends no heartbeats for a second is replaced. Two changes
cannot be split, because the rules would then give other results:

- Cancelling a task or job cancels all of its dependents in the same entry.
- Cancelling a large array cancels up to ``Settings.array_window`` records at once.

No task is placed until the last entry is applied, because a cancellation can free a slot or resolve a dependency.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import TypeAlias

from msgspec.structs import replace

from raftd.node.proposals import MAX_BATCH_BYTES
from raftd.scheduler.rules.cancellation import find_task_or_job, upstream_failed_tasks
from raftd.scheduler.rules.retries import rank_graph
from raftd.scheduler.state.commands import Cancel, SetPaused, SetPriority
from raftd.scheduler.state.model import Job, Task
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Affected, Rejection, Reply

ControlCommand: TypeAlias = Cancel | SetPriority | SetPaused

BATCH_TASKS = 1_000
"""A batch is full once it changes this many tasks, or ``Settings.array_window`` if that is lower."""


@dataclass(slots=True)
class ControlBatch:
    """The commands for one log entry.

    Attributes:
        commands: each with the requested id that it serves. A job's own command follows those for its tasks.
        task_ids: the tasks that they may change. Counting stops soon after the batch is full.
    """

    commands: list[tuple[str, ControlCommand]] = field(default_factory=list)
    task_ids: set[int] = field(default_factory=set)

    @property
    def size_bytes(self) -> int:
        """The size to propose it with. It reflects the work, so that concurrent requests do not pile up in an entry."""
        return MAX_BATCH_BYTES * min(max(len(self.commands), len(self.task_ids)), BATCH_TASKS) // BATCH_TASKS


def split_batches(state: State, requests: Mapping[str, ControlCommand]) -> Iterator[ControlBatch]:
    """Yield the batches for the commands of these ids. Apply each before requesting the next, which reads the state.

    Tasks of a job that need no change get no command, so that a resent request continues where it was interrupted.
    A batch may therefore be empty.
    """
    limit, batch = min(state.settings.array_window, BATCH_TASKS), ControlBatch()
    for target, request in sorted(requests.items(), key=lambda item: _position(state, item[1])):
        for command in chain(_task_commands(state, request, limit), [request]):
            if command is request or _changes(command, state.tasks.get(command.task_id or 0)):
                batch.commands.append((target, command))
            _add_affected(state, command, batch.task_ids, limit)
            if max(len(batch.commands), len(batch.task_ids)) >= limit:
                yield batch
                batch = ControlBatch()
    yield batch


def _position(state: State, command: ControlCommand) -> tuple[int, bool]:
    """Return a sort key. Newer work is cancelled first, or it could be cancelled all at once as a dependent."""
    job = state.jobs.get(command.job_id or 0)
    first_id = (command.task_id or 0) if job is None else job.first_task_id
    return -first_id if isinstance(command, Cancel) else first_id, job is not None


def _task_commands(state: State, command: ControlCommand, limit: int) -> Iterator[ControlCommand]:
    """Yield per-task commands that leave at most ``limit`` records for a job's own command to change."""
    job = state.jobs.get(command.job_id or 0)
    if job is None or job.total <= limit:
        return
    task_ids = state.tasks.unfinished(job.task_ids)
    if isinstance(command, Cancel):
        # Within the window, each cancelled record would be replaced by a new one.
        if job.unmaterialized_pending:
            limit = state.settings.array_window
        if not job.kind:
            ranks = rank_graph(state, job)  # omits cycles, which only an unvalidated command can create
            task_ids.sort(key=lambda task_id: ranks.get(task_id, task_id))
        # These come last: the job's own command marks it as stopping only if an unfinished task is left.
        if state.indexes.upstream_failed:
            task_ids += state.tasks.unsuccessful(job.task_ids)
    for task_id in reversed(task_ids[limit:]):
        yield replace(command, task_id=task_id, job_id=None)


def _changes(command: ControlCommand, task: Task | None) -> bool:
    if task is None:
        return False
    match command:
        case SetPaused():
            return task.spec.paused != command.paused
        case SetPriority():
            return task.spec.priority != command.priority
        case Cancel():
            return not task.state.terminal or task.upstream_failed


def _add_affected(state: State, command: ControlCommand, task_ids: set[int], limit: int) -> None:
    """Add the tasks that a command may change, including a cancellation's dependents, until there are ``limit``."""
    indexes, job = state.indexes, state.jobs.get(command.job_id or 0)
    worklist = [command.task_id or 0] if job is None else list(job.task_ids[:limit])
    may_cascade = isinstance(command, Cancel) and bool(indexes.dependents)
    if may_cascade and job is not None:
        worklist += indexes.find_dependents(job.id, True)
    while worklist and len(task_ids) < limit:
        if (task_id := worklist.pop()) not in task_ids:
            task_ids.add(task_id)
            if may_cascade:
                worklist += indexes.find_dependents(task_id, False)


def check_paused(state: State, command: ControlCommand, reply: Reply) -> Reply:
    """Turn a pause's reply into a rejection if it does not hold back work that a dependency's retry would requeue."""
    if not (isinstance(command, SetPaused) and command.paused and isinstance(reply, Affected)) or reply.count:
        return reply
    target = find_task_or_job(state, command.task_id, command.job_id)
    if isinstance(target, Rejection):
        return reply
    job = target if isinstance(target, Job) else state.jobs.get(target.job_id or 0)
    if (job is not None and job.paused) or all(
        task.spec.paused for task in upstream_failed_tasks(state, target)
    ):
        return reply
    label = f"j{target.id}" if isinstance(target, Job) else f"t{target.id}"
    return Rejection(
        "rejected",
        f"cannot pause {label}: a dependency has cancelled it, and retrying that dependency would run it",
        f"to hold it back: raftctl cancel {label}; to run it later: raftctl retry {label}",
    )
