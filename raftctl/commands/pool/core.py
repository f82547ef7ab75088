"""What a pool submits and cancels. This module does no input or output.

The numbers come only from the engine's list and from the cluster, so a pool that was started again asks for nothing
twice. The pool remembers only what it needs to notice that its workers do not work.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import NamedTuple

from raftctl.client.models import POOL_LABEL, TICKET_LABEL, NodeRow
from raftd.scheduler.state.resources import PYTHON_LABEL

MAX_PENDING = 4
"""How many allocations may wait in the engine."""

MAX_FAILURES = 3
"""The pool ends after this many allocations in a row whose worker never joined, or could not run their tasks."""

_POLL_SLACK_S = 30.0


class Plan(NamedTuple):
    """How many allocations to submit, and the ids of those to cancel."""

    submit: int = 0
    cancel: tuple[str, ...] = ()


@dataclass
class UnprovenAllocation:
    """An allocation whose worker has been of no use so far, and some of the tasks that waited at its submission."""

    ticket: str
    task_ids: AbstractSet[str]
    has_joined: bool = False


class Pool:
    """The decisions of one pool.

    Args:
        most: the maximum number of allocations.
        poll_interval_s: how often the caller calls `observe_nodes`. Each worker must stay in the cluster for longer than this.

    Attributes:
        workers: those of this pool that are up.
        kinds: the kinds of tasks that its workers offer; empty until one has joined.
        failed: the allocations that have ended in a row and were of no use, by id.
    """

    def __init__(self, name: str, max_size: int, poll_interval_s: float) -> None:
        self._name, self._max_size, self._poll_interval_s = name, max_size, poll_interval_s
        self._last_poll_s = 0.0
        self._unproven: dict[str, UnprovenAllocation] = {}
        self._task_ids: AbstractSet[str] = frozenset()
        self.workers: list[NodeRow] = []
        self.kinds: tuple[str, ...] = ()
        self.labels: dict[
            str, str
        ] = {}  # those that the workers have set by themselves, as far as they matter
        self.failed: dict[str, UnprovenAllocation] = {}

    def observe_nodes(self, nodes: Iterable[NodeRow], now_s: float) -> None:
        """Take in the present nodes of the cluster. `now_s` is from a monotonic clock."""
        if now_s - self._last_poll_s > self._poll_interval_s + _POLL_SLACK_S:
            # This process was paused, or the cluster was down. Workers may have joined and left in this time.
            self._unproven.clear()
        self._last_poll_s = now_s
        pool_nodes = [node for node in nodes if node.labels.get(POOL_LABEL) == self._name]
        self.workers = [node for node in pool_nodes if node.health == "up"]
        if self.workers:
            self.kinds = tuple(sorted({kind for node in self.workers for kind in node.kinds}))
            version, *other_versions = {node.labels.get(PYTHON_LABEL) for node in self.workers}
            self.labels = {PYTHON_LABEL: version} if version and not other_versions else {}
        by_ticket = {node.labels.get(TICKET_LABEL): node for node in pool_nodes}
        for allocation, entry in tuple(self._unproven.items()):
            if (node := by_ticket.get(entry.ticket)) is not None:
                entry.has_joined = True
                if _is_busy(node):
                    self._record_success(allocation)

    def _record_success(self, allocation: str) -> None:
        del self._unproven[allocation]
        self.failed.clear()

    def record_submitted(self, allocation: str, ticket: str) -> None:
        """Expect a worker with this ticket."""
        self._unproven[allocation] = UnprovenAllocation(ticket, self._task_ids)

    def record_cancelled(self, allocation: str) -> None:
        """Do not expect the worker of this allocation any more."""
        self._unproven.pop(allocation, None)

    @property
    def should_abort(self) -> bool:
        """Whether further allocations would probably fail, too."""
        return len(self.failed) >= MAX_FAILURES

    def plan(
        self, allocations: Mapping[str, bool], demand: int, task_ids: AbstractSet[str] = frozenset()
    ) -> Plan:
        """Return what to do now. Read the list first, then the nodes, then the demand.

        In another order, a worker that joins between two of these reads could be counted as missing.

        Args:
            listed: for each allocation that the engine lists, whether it waits for its start.
            missing: how many empty workers the waiting tasks would fill.
            task_ids: the first waiting task of each class that they could run.
        """
        self._task_ids = task_ids
        for allocation, entry in tuple(self._unproven.items()):
            if entry.has_joined and not entry.task_ids <= task_ids:
                self._record_success(allocation)  # it may have run short tasks between two looks
            elif allocation not in allocations:
                self.failed[allocation] = self._unproven.pop(allocation)
        pending = tuple(allocation for allocation, is_pending in allocations.items() if is_pending)
        if not demand or self.should_abort:
            # With more workers than started allocations, the list is out of date. Cancelling could end running tasks.
            return Plan(cancel=pending if len(self.workers) <= len(allocations) - len(pending) else ())
        # A list that lacks allocations, for example because of a wrong --list, must not lift the maximum.
        count = max(len(allocations), len(self.workers))
        # An idle worker counts like one that is starting. If it does not take the tasks, another one would not either.
        spare = count - sum(map(_is_busy, self.workers))
        return Plan(max(0, min(demand - spare, self._max_size - count, MAX_PENDING - len(pending))))


def _is_busy(node: NodeRow) -> bool:
    """Return whether tasks use a part of a worker. One that waits for others keeps only its memory and GPUs."""
    return (
        node.slots_free < node.slots or node.memory_free_mib < node.memory_mib or node.gpus_free < node.gpus
    )
