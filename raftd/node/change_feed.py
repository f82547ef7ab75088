"""What clients wait for: the latest changes of tasks, jobs and nodes, and the ends of single tasks.

Every node keeps the latest changes from its own applied log (``ChangeFeed``). So any node can serve a watch, and a watch
continues by index after a change of the leader.

A client that waits for its own tasks needs only their results. ``TaskNotifier`` reports the start and the end of these
tasks, and no other changes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Protocol, TypeAlias

from raftd.node.applier import Applier
from raftd.scheduler.state.model import Task
from raftd.scheduler.state.replies import (
    ClusterChanged,
    Effect,
    JobChanged,
    NodeChanged,
    TaskChange,
    TaskChanged,
)
from raftd.scheduler.state.sizes import records_bytes

DEFAULT_MAX_CHANGES = 20_000
KEPT_BYTES = 32 * 1024 * 1024
"""The maximum size of the ended tasks in the changes that are kept. The state may have deleted their records."""

Change = TaskChanged | NodeChanged | JobChanged | ClusterChanged

Topic: TypeAlias = tuple[str, int]
"""What a client can follow. ``ALL_CHANGES`` is one subject; the functions below return the others."""

ALL_CHANGES: Topic = ("everything", 0)


def task_topic(task_id: int) -> Topic:
    """Return the subject of the changes of one task."""
    return "task", task_id


def job_topic(job_id: int) -> Topic:
    """Return the subject of the changes of one job, and of the ends of its retries, but not of its own tasks."""
    return "job", job_id


def job_tasks_topic(job_id: int) -> Topic:
    """Return the subject of the changes of all tasks of one job."""
    return "tasks of job", job_id


def change_topics(change: Change) -> tuple[Topic, ...]:
    """Return all subjects to which a change belongs."""
    if isinstance(change, TaskChanged):
        task = change.task
        if task.counts_in and task.state.terminal:
            # If the record of such a job was deleted, nothing else would wake a client that waits for it.
            job_topics = () if task.job_id is None else (job_tasks_topic(task.job_id),)
            return ALL_CHANGES, task_topic(task.id), *job_topics, *map(job_topic, task.counts_in)
        if task.job_id is None:
            return ALL_CHANGES, task_topic(task.id)
        return ALL_CHANGES, task_topic(task.id), job_tasks_topic(task.job_id)
    if isinstance(change, JobChanged):
        return ALL_CHANGES, job_topic(change.job.id)
    return (ALL_CHANGES,)


@dataclass(frozen=True, slots=True)
class Page:
    """Changes from an index on.

    Attributes:
        changes: the changes, in the order of the log. Those of one entry are never split.
        next_index: the index from which to continue.
        gap: whether some of the requested changes have been dropped.
    """

    changes: tuple[Change, ...]
    next_index: int
    gap: bool


class Subscriber:
    """Waits for changes of certain subjects (``ChangeFeed.follow``). Other changes do not wake it."""

    def __init__(self) -> None:
        self._index = 0
        self._event = asyncio.Event()

    def notify(self, index: int) -> None:
        """Wake the caller of ``changed``, because the entry with this index has changed something."""
        if not self._event.is_set():
            self._index = index
            self._event.set()

    async def changed(self) -> int:
        """Wait for the next change. Return the index from which to read the changes.

        First read all changes that are there. There must be no ``await`` between that and this call. Otherwise a change
        in between would be missed.
        """
        self._event.clear()
        await self._event.wait()
        return self._index


class ChangeFeed:
    """The changes of the latest applied entries.

    Args:
        changes_kept: if there are more changes than this, the oldest entries are dropped.
    """

    def __init__(self, changes_kept: int = DEFAULT_MAX_CHANGES) -> None:
        self._max_changes = changes_kept
        self._entries: deque[tuple[int, tuple[Change, ...], int]] = deque()
        """The index, the changes and the ``_finished_bytes`` of each entry."""
        self._count = self._size_bytes = 0
        self._floor = 1
        self._last_index = 0
        self._subscribers: dict[Topic, set[Subscriber]] = {}

    def listen_to(self, applier: Applier) -> None:
        """Add the changes of all entries that are applied from now on."""
        applier.on_effects(self.on_effects)
        applier.on_restored(lambda: self.restart(applier.last_applied))
        if applier.last_applied:
            self.restart(applier.last_applied)

    @property
    def next_index(self) -> int:
        """The index after the last log entry that changed a task, a node or a job."""
        return self._last_index + 1

    def on_effects(self, index: int, effects: Sequence[Effect]) -> None:
        """Add the changes of an applied entry."""
        changes = tuple([effect for effect in effects if isinstance(effect, Change)])
        if not changes:
            return
        self._last_index = index
        self._entries.append((index, changes, size_bytes := _finished_bytes(changes)))
        self._count += len(changes)
        self._size_bytes += size_bytes
        while (self._count > self._max_changes or self._size_bytes > KEPT_BYTES) and len(self._entries) > 1:
            oldest, dropped, size_bytes = self._entries.popleft()
            self._count -= len(dropped)
            self._size_bytes -= size_bytes
            self._floor = oldest + 1
        if self._subscribers:
            for change in changes:
                for topic in change_topics(change):
                    for subscriber in self._subscribers.get(topic, ()):
                        subscriber.notify(index)

    def restart(self, index: int) -> None:
        """Drop all changes, because a snapshot that ends at ``index`` has replaced the state."""
        self._entries.clear()
        self._count = self._size_bytes = 0
        self._floor = index + 1
        self._last_index = index
        for subscribers in self._subscribers.values():
            for subscriber in subscribers:
                subscriber.notify(index)

    def page(self, from_index: int, limit: int) -> Page:
        """Return changes with an index >= ``from_index``: whole entries, until there are at least ``limit`` changes."""
        batch: list[Change] = []
        position = self._position(from_index)
        for index, changes, _ in islice(self._entries, position, None):
            batch.extend(changes)
            if len(batch) >= limit:
                return Page(tuple(batch), index + 1, from_index < self._floor)
        return Page(tuple(batch), max(from_index, self.next_index), from_index < self._floor)

    @contextmanager
    def subscribe(self, topics: Collection[Topic]) -> Iterator[Subscriber]:
        """Return an object that waits for changes of these subjects, until the block ends."""
        subscriber = Subscriber()
        for topic in topics:
            self._subscribers.setdefault(topic, set()).add(subscriber)
        try:
            yield subscriber
        finally:
            for topic in topics:
                subscribers = self._subscribers[topic]
                subscribers.discard(subscriber)
                if not subscribers:
                    del self._subscribers[topic]

    def _position(self, from_index: int) -> int:
        """Return the position of the first entry with an index >= ``from_index``.

        Search from the end, because most watches read the latest changes.
        """
        position = len(self._entries)
        for index, _, _ in reversed(self._entries):
            if index < from_index:
                break
            position -= 1
        return position


def _finished_bytes(changes: Sequence[Change]) -> int:
    """Return the size of the tasks and jobs that have ended in these changes. The state limits all others."""
    tasks, size_bytes = [], 0
    for change in changes:
        if type(change) is TaskChanged:
            if change.task.finished_at_ms:
                tasks.append(change.task)
        elif type(change) is JobChanged and change.job.finished_at_ms:
            size_bytes += change.job.size_bytes
    return size_bytes + records_bytes(tasks) if tasks else size_bytes


class TaskWaiter(Protocol):
    """Is notified when certain tasks start or end. Its methods must return at once."""

    def started(self, task: Task) -> None:
        """Called when a task has started."""

    def finished(self, task: Task) -> None:
        """Called when a task has ended. The waiter receives nothing more about this task."""

    def interrupted(self) -> None:
        """Called after a snapshot has replaced the state. Tasks may have ended without a call of ``finished``."""


class TaskNotifier:
    """The single tasks for which clients wait, by request id.

    Tasks of jobs are not included: they share a request id.
    """

    def __init__(self, applier: Applier) -> None:
        self._waiters: dict[str, TaskWaiter] = {}
        applier.on_effects(self._on_effects)
        applier.on_restored(self.restart)

    def add(self, request_ids: Iterable[str], waiter: TaskWaiter) -> None:
        """Call ``waiter`` when the tasks of these requests start or end. Each task has only one waiter, the latest."""
        for request_id in request_ids:
            self._waiters[request_id] = waiter

    def remove(self, request_ids: Iterable[str], waiter: TaskWaiter) -> None:
        """Stop calling ``waiter`` for these tasks. Other waiters are not affected."""
        for request_id in request_ids:
            if self._waiters.get(request_id) is waiter:
                del self._waiters[request_id]

    def _on_effects(self, index: int, effects: Sequence[Effect]) -> None:
        """Tell the waiters what an applied entry has changed."""
        waiters = self._waiters
        if not waiters:
            return
        for effect in effects:
            if type(effect) is not TaskChanged:
                continue
            task = effect.task
            waiter = waiters.get(task.request_id)
            if waiter is None:
                continue
            if task.finished_at_ms:
                del waiters[task.request_id]
                waiter.finished(task)
            elif effect.change is TaskChange.RUNNING:
                waiter.started(task)

    def restart(self) -> None:
        """Call ``interrupted`` of every waiter, because a snapshot has replaced the state."""
        waiters, self._waiters = self._waiters, {}
        for waiter in set(waiters.values()):
            waiter.interrupted()
