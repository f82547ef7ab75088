"""Executor nodes: their health, scheduling eligibility and slots."""

from __future__ import annotations

from enum import IntEnum
from itertools import chain

from raftd.scheduler.state.model.encoding import Record


class Health(IntEnum):
    """Whether the cluster considers a node to be alive."""

    UP = 1
    LOST = 2
    UNREACHABLE = (
        3  # its lease has expired, but it has attempts whose own lease has not; it can register again
    )


class Eligibility(IntEnum):
    """Whether a node accepts new attempts."""

    READY = 1
    CORDONED = 2
    DRAINING = 3


class Dismissal(IntEnum):
    """Whether a worker must leave the cluster. If so, its record is deleted when its lease ends."""

    NONE = 0
    AFTER_TASKS = 1  # its lease is renewed only while it has tasks
    AT_ONCE = 2  # it is locked out: all of its calls are refused


class NodeRole(IntEnum):
    """The role of a node in consensus. A worker only executes tasks."""

    VOTER = 1
    LEARNER = 2
    WORKER = 3


class Node(Record):
    """An executor that has registered.

    Attributes:
        labels: labels from the node's own configuration, as (name, value), sorted by name.
        kinds: the task kinds that it can run, sorted.
        role: for a member of the cluster, its role in the membership; for a worker, the role that it reported.
        executing: for each slot, the id of the task that occupies it, or None.
        operator_labels: labels that an operator has set. They override the node's own labels and survive its restarts.
        drain_deadline_ms: when the running tasks of a draining node are stopped and return to the queue; 0 means never.
        reserved: for each slot, the ids of the tasks that are reserved on it, in order; empty if no slot has any.
        out_of_memory_at_ms: when its machine last ran out of memory; 0 if this has not happened to this incarnation.
        waiting: ids of the tasks here that wait for other tasks. Further tasks can run in their place.
        added_slots: how many slots at the end of ``executing`` were added for these further tasks.
        ended_at_ms: for each slot, when its last attempt ended; attempts that never started do not count.
        invitation: the id of the invitation in the certificate of a worker; empty for a member.
        temporary: it is a worker that deletes its data directory at its end, so it cannot be started again.
        ends_at_ms: when the worker ends by itself; 0 means never.
        stopped: it has ended in good order. Its health is ``LOST`` then, because it has no lease.
        forget_at_ms: when the record of a temporary worker that was lost is deleted; 0 for all other nodes.
        down_at_ms: if it is not up: when it was lost or became unreachable.
    """

    name: str
    store_id: int
    incarnation: int
    role: NodeRole
    labels: tuple[tuple[str, str], ...]
    kinds: tuple[str, ...]
    address: str
    health: Health
    eligibility: Eligibility
    executing: tuple[int | None, ...]
    changed_index: int
    operator_labels: tuple[tuple[str, str], ...] = ()
    drain_deadline_ms: int = 0
    reserved: tuple[tuple[int, ...], ...] = ()
    out_of_memory_at_ms: int = 0
    waiting: tuple[int, ...] = ()
    added_slots: int = 0
    ended_at_ms: tuple[int, ...] = ()
    invitation: str = ""
    dismissal: Dismissal = Dismissal.NONE
    temporary: bool = False
    ends_at_ms: int = 0
    stopped: bool = False
    forget_at_ms: int = 0
    down_at_ms: int = 0

    @property
    def health_status(self) -> str:
        """The health as users see it: up, unreachable, lost or stopped."""
        return "stopped" if self.stopped else self.health.name.lower()

    @property
    def is_locked_out(self) -> bool:
        """Whether this is a worker whose calls are refused. It may still run its attempts until their leases end."""
        return self.dismissal is Dismissal.AT_ONCE

    @property
    def slots(self) -> int:
        """The number of slots that the node offers, without ``added_slots``."""
        return len(self.executing) - self.added_slots

    @property
    def active_count(self) -> int:
        """The number of occupied slots, without those whose tasks wait for other tasks (``waiting``)."""
        return sum(task_id is not None and task_id not in self.waiting for task_id in self.executing)

    @property
    def all_labels(self) -> tuple[tuple[str, str], ...]:
        """The node's own labels, overridden by the operator's, sorted by name."""
        merged = self.operator_labels and {**dict(self.labels), **dict(self.operator_labels)}
        return tuple(sorted(merged.items())) if merged else self.labels

    @property
    def occupants(self) -> tuple[int, ...]:
        """The ids of the tasks that occupy slots, each once, in the order of their first slots."""
        return tuple(dict.fromkeys(task_id for task_id in self.executing if task_id is not None))

    @property
    def task_ids(self) -> tuple[int, ...]:
        """The ids of all tasks with an attempt here: the ``occupants``, and then the reserved tasks of each slot."""
        return (*self.occupants, *chain.from_iterable(self.reserved))

    @property
    def slots_free(self) -> int:
        """The number of free slots, whether or not the node accepts new attempts."""
        return max(0, self.slots - self.active_count) if self.added_slots else self.executing.count(None)

    @property
    def is_ready(self) -> bool:
        """Whether the node accepts new attempts: it is up, and is neither cordoned nor draining."""
        return self.health is Health.UP and self.eligibility is Eligibility.READY

    @property
    def is_available(self) -> bool:
        """Whether the node can get another task: it is ready and has a free slot."""
        return self.is_ready and self.slots_free > 0
