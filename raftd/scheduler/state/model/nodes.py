"""Executor nodes: their health, scheduling eligibility and slots."""

from __future__ import annotations

from enum import IntEnum
from itertools import chain

from raftd.spec.encoding import Record


class Health(IntEnum):
    """A node's liveness, as seen by the cluster."""

    UP = 1
    LOST = 2
    UNREACHABLE = 3  # its lease expired, but some attempt leases are still valid; it may register again


class Eligibility(IntEnum):
    """Whether a node accepts new attempts."""

    READY = 1
    CORDONED = 2
    DRAINING = 3


class Revocation(IntEnum):
    """Whether a worker must leave the cluster. If so, its record is deleted when its lease expires."""

    NONE = 0
    GRACEFUL = 1  # its lease is renewed only while it has tasks
    IMMEDIATE = 2  # it is locked out: all its RPCs are rejected


class NodeRole(IntEnum):
    """A node's role in consensus. Workers only run tasks."""

    VOTER = 1
    LEARNER = 2
    WORKER = 3


class Node(Record):
    """A registered executor.

    Attributes:
        labels: labels from the node's configuration as (name, value), sorted by name.
        kinds: the supported task kinds, sorted.
        role: taken from the membership for members; self-reported for workers.
        executing: per slot, the id of the running task, or None.
        operator_labels: labels set by an operator. They override ``labels`` and survive restarts.
        drain_deadline_ms: when a draining node's running tasks are stopped and requeued; 0 for no deadline.
        prefetched: per slot, the queue of prefetched task ids; empty if nothing is prefetched.
        out_of_memory_at_ms: when the machine last ran out of memory during this incarnation; 0 if never.
        waiting: ids of its tasks that are blocked on other tasks. Their slots may be backfilled.
        added_slots: the number of slots appended to ``executing`` for backfilling.
        finished_at_ms: per slot, when the last attempt finished, ignoring attempts that never started.
        invitation: the invitation id in a worker's certificate; empty for a member.
        temporary: an ephemeral worker, which deletes its data directory on exit and cannot restart.
        expires_at_ms: when the worker reaches its time limit; 0 for never.
        stopped: it shut down gracefully. Its health is then ``LOST``, since it holds no lease.
        evict_at_ms: when to evict a lost temporary worker; 0 for all other nodes.
        down_at_ms: when it became lost or unreachable, if it is not up.
        machine_id: an opaque id that is equal for nodes that share memory; empty if unknown.
        lifetime_ms: the time from this incarnation's registration to ``expires_at_ms``; 0 without a time limit.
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
    operator_labels: tuple[tuple[str, str], ...] = ()
    drain_deadline_ms: int = 0
    prefetched: tuple[tuple[int, ...], ...] = ()
    out_of_memory_at_ms: int = 0
    waiting: tuple[int, ...] = ()
    added_slots: int = 0
    finished_at_ms: tuple[int, ...] = ()
    invitation: str = ""
    revocation: Revocation = Revocation.NONE
    temporary: bool = False
    expires_at_ms: int = 0
    stopped: bool = False
    evict_at_ms: int = 0
    down_at_ms: int = 0
    machine_id: str = ""
    lifetime_ms: int = 0

    @property
    def machine(self) -> str:
        """The machine whose memory the node uses. A node without a ``machine_id`` is a machine of its own."""
        return self.machine_id or self.name

    @property
    def health_status(self) -> str:
        """The displayed health: up, unreachable, lost or stopped."""
        return "stopped" if self.stopped else self.health.name.lower()

    @property
    def is_locked_out(self) -> bool:
        """Whether this worker's RPCs are rejected. Its attempts may keep running until their leases expire."""
        return self.revocation is Revocation.IMMEDIATE

    @property
    def slots(self) -> int:
        """The advertised slot count, excluding ``added_slots``."""
        return len(self.executing) - self.added_slots

    @property
    def active_count(self) -> int:
        """The number of occupied slots, excluding those held by ``waiting`` tasks."""
        return sum(task_id is not None and task_id not in self.waiting for task_id in self.executing)

    @property
    def all_labels(self) -> tuple[tuple[str, str], ...]:
        """The effective labels, with operator overrides applied, sorted by name."""
        merged = self.operator_labels and {**dict(self.labels), **dict(self.operator_labels)}
        return tuple(sorted(merged.items())) if merged else self.labels

    @property
    def occupants(self) -> tuple[int, ...]:
        """The distinct ids of running tasks, in slot order."""
        return tuple(dict.fromkeys(task_id for task_id in self.executing if task_id is not None))

    @property
    def task_ids(self) -> tuple[int, ...]:
        """The ids of all assigned tasks: ``occupants``, followed by each slot's prefetched tasks."""
        return (*self.occupants, *chain.from_iterable(self.prefetched))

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
        """Whether the node is ready and has a free slot."""
        return self.is_ready and self.slots_free > 0
