"""Detect overwritten task records in a backup, and rebuild a consistent state without them.

Version 0.4.0 had a data race: while a busy node wrote a backup, a task record could be replaced by whatever another
thread was encoding, usually a different task. Such a backup has a valid checksum and the right number of records. The
race could also corrupt the node's own state, and with it every later backup from that node.
"""

from __future__ import annotations

import dataclasses
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence

import msgspec

from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import Batch, Cancel, Header, Purge
from raftd.scheduler.state.model import Task, TaskSpec, TaskState
from raftd.scheduler.state.replicated import FrozenState, State
from raftd.scheduler.state.tables import as_task


def load_intact(frozen: FrozenState) -> tuple[State, int]:
    """Return the state without its corrupt task records, and the number of tasks that were lost.

    A lost task that had finished looks as if it had been purged. One that had not finished is cancelled first, so its
    job and its dependents do not wait for it forever. The result is deterministic.
    """
    tasks = _longest_ascending(list(_valid_tasks(frozen)))
    dropped_count = sum(map(len, frozen.tasks)) - len(tasks)
    state = State.thaw(dataclasses.replace(frozen, tasks=({task.id: task for task in tasks},)))
    missing = _placeholders(state, tasks)
    lost_count = max(dropped_count, len(missing))
    missing += _retry_placeholders(state, tasks)
    for task in missing:
        state.add_task(task)
    if missing:
        commands = [Cancel(task.id) for task in missing] + [Purge((task.id,)) for task in missing]
        batch = Batch(Header(state.cluster_time_ms, 0), tuple(commands))
        StateMachine(state).apply(state.applied_index + 1, batch)
    return state, lost_count or len(missing)


def _valid_tasks(frozen: FrozenState) -> Iterator[Task]:
    """Yield the records that decode to a task with a spec and with an id that the cluster had assigned."""
    for chunk in frozen.tasks:
        for record in chunk.values():
            try:
                task = as_task(record)
            except (msgspec.DecodeError, UnicodeDecodeError):
                continue
            if task.spec.kind and task.id < frozen.head.counters.next_task_id:
                yield task


def _longest_ascending(tasks: Sequence[Task]) -> list[Task]:
    """Return the longest subsequence with strictly increasing ids (patience sorting).

    Snapshots store tasks in id order, so of two records with the same id, the original is the one that is in order.
    """
    tails: list[int] = []  # tails[n] is the lowest id that ends a subsequence with n predecessors
    ranks = []
    for task in tasks:
        rank = bisect_left(tails, task.id)
        tails[rank : rank + 1] = [task.id]
        ranks.append(rank)
    kept: list[Task] = []
    for task, rank in zip(reversed(tasks), reversed(ranks), strict=True):
        if rank == len(tails) - len(kept) - 1:
            kept.append(task)
    return kept[::-1]


def _placeholders(state: State, tasks: Sequence[Task]) -> list[Task]:
    """Return a placeholder for every task that has no record, although a job counts it or another task waits for it."""
    unfinished = [task for task in tasks if not task.state.terminal]
    awaited = {dependency.target for task in unfinished for dependency in task.after if not dependency.job}
    missing = {
        task_id: _placeholder(state, task_id, None, TaskState.PENDING)
        for task_id in sorted(awaited)
        if task_id not in state.tasks
    }
    record_counts = Counter(task.job_id for task in tasks)
    unfinished_counts = Counter(task.job_id for task in unfinished)
    for job in state.jobs.values():
        created = job.task_ids[: job.total - job.uncreated]
        lost_count = len(created) - job.forgotten - record_counts[job.id]
        if not lost_count:
            continue
        # Evicted tasks have no record either. Apart from awaited tasks, it does not matter which ids are chosen.
        absent = [task_id for task_id in created if task_id not in state.tasks]
        absent.sort(key=lambda task_id: task_id not in awaited)
        pending_count = job.unfinished_count - unfinished_counts[job.id]
        for position, task_id in enumerate(absent[:lost_count]):
            task_state = TaskState.PENDING if position < pending_count else TaskState.CANCELLED
            missing[task_id] = _placeholder(state, task_id, job.id, task_state)
    return list(missing.values())


def _retry_placeholders(state: State, tasks: Sequence[Task]) -> Iterator[Task]:
    """Yield a placeholder, with a newly assigned id, for every lost retry that a job is waiting for."""
    retry_counts = Counter(job_id for task in tasks if not task.state.terminal for job_id in task.counts_in)
    for job in state.jobs.values():
        for _ in range(job.retrying - retry_counts[job.id]):
            retry = _placeholder(state, state.next_task_id, None, TaskState.PENDING)
            state.next_task_id += 1
            yield msgspec.structs.replace(retry, counts_in=(job.id,))


def _placeholder(state: State, task_id: int, job_id: int | None, task_state: TaskState) -> Task:
    return Task(
        id=task_id,
        spec=TaskSpec("noop"),
        state=task_state,
        job_id=job_id,
        array_index=None,
        request_id="",
        submitted_at_ms=state.cluster_time_ms,
        not_before_ms=0,
        attempts=(),
        failures=0,
        crashes=0,
        returns=0,
        result=None,
        reason="",
        finished_at_ms=state.cluster_time_ms if task_state.terminal else 0,
        changed_index=state.applied_index,
    )
