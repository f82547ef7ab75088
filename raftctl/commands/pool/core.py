"""Sans-I/O autoscaling policy: which allocations to submit and cancel.

All counts come from the engine and the cluster, so a restarted pool never submits duplicates. The pool keeps only the
state that it needs to detect failing workers.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import NamedTuple

from raftctl.client.models import POOL_LABEL, TICKET_LABEL, NodeRow
from raftd.spec.resources import PYTHON_LABEL

MAX_PENDING = 4
"""The maximum number of allocations queued in the engine."""

MAX_FAILURES = 3
"""The pool aborts after this many consecutive allocations whose worker never joined or could not run its tasks."""

_POLL_SLACK_S = 30.0


class Plan(NamedTuple):
    """How many allocations to submit, and the ids of those to cancel."""

    submit: int = 0
    cancel: tuple[str, ...] = ()


@dataclass
class UnprovenAllocation:
    """An allocation that has not run a task yet, with a sample of the tasks pending when it was submitted."""

    ticket: str
    task_ids: AbstractSet[str]
    has_joined: bool = False


class Pool:
    """The scaling policy for one pool.

    Args:
        max_size: the maximum number of allocations.
        poll_interval_s: the interval between `observe_nodes` calls. Every worker must stay registered for longer.

    Attributes:
        workers: the pool's live workers.
        kinds: the task kinds that they support; empty until one has joined.
        failed: consecutive allocations that exited without running a task, by id.
    """

    def __init__(self, name: str, max_size: int, poll_interval_s: float) -> None:
        self._name, self._max_size, self._poll_interval_s = name, max_size, poll_interval_s
        self._last_poll_s = 0.0
        self._unproven: dict[str, UnprovenAllocation] = {}
        self._task_ids: AbstractSet[str] = frozenset()
        self._busy: AbstractSet[str] = frozenset()
        self.workers: list[NodeRow] = []
        self.kinds: tuple[str, ...] = ()
        self.labels: dict[str, str] = {}  # relevant labels that the workers set themselves
        self.failed: dict[str, UnprovenAllocation] = {}

    def observe_nodes(self, nodes: Iterable[NodeRow], busy: AbstractSet[str], now_s: float) -> None:
        """Update the pool from the cluster's current nodes. `busy` names those with tasks; `now_s` is monotonic."""
        if now_s - self._last_poll_s > self._poll_interval_s + _POLL_SLACK_S:
            # This process was suspended or the cluster was down, so workers may have come and gone unobserved.
            self._unproven.clear()
        self._last_poll_s, self._busy = now_s, busy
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
                if node.name in busy:
                    self._record_success(allocation)
                elif node.restart_required:
                    del self._unproven[allocation]  # it will exit when idle, which is no failure

    def _record_success(self, allocation: str) -> None:
        del self._unproven[allocation]
        self.failed.clear()

    def record_submitted(self, allocation: str, ticket: str) -> None:
        """Track a new allocation, whose worker will carry `ticket` as a label."""
        self._unproven[allocation] = UnprovenAllocation(ticket, self._task_ids)

    def record_cancelled(self, allocation: str) -> None:
        """Stop tracking a cancelled allocation."""
        self._unproven.pop(allocation, None)

    @property
    def should_abort(self) -> bool:
        """Whether so many allocations have failed that new ones probably would too."""
        return len(self.failed) >= MAX_FAILURES

    def plan(
        self,
        allocations: Mapping[str, bool],
        demand: int,
        task_ids: AbstractSet[str] = frozenset(),
        expiring: Container[str] = (),
    ) -> Plan:
        """Return the next scaling actions.

        The caller must read the allocations, the nodes and the demand in that order. Otherwise a worker that joins
        between two reads could be counted as missing.

        Args:
            allocations: maps each allocation that the engine lists to whether it is pending.
            demand: the number of idle workers that the pending tasks would fill.
            task_ids: the first pending task of each class that the workers could run.
            expiring: the workers that are too close to their time limit for those tasks, and so need replacing.
        """
        self._task_ids = task_ids
        for allocation, entry in tuple(self._unproven.items()):
            if entry.has_joined and not entry.task_ids <= task_ids:
                self._record_success(allocation)  # it may have run short tasks between polls
            elif allocation not in allocations:
                self.failed[allocation] = self._unproven.pop(allocation)
        pending = tuple(allocation for allocation, is_pending in allocations.items() if is_pending)
        if not demand or self.should_abort:
            # More workers than running allocations means the listing is stale, so cancelling could kill tasks.
            return Plan(cancel=pending if len(self.workers) <= len(allocations) - len(pending) else ())
        # An incomplete listing, for example from a faulty --list, must not raise the size limit.
        count = max(len(allocations), len(self.workers))
        # Idle workers count as spare capacity, like starting ones: a new worker would not take the tasks either.
        spare = count - sum(
            node.name in self._busy or node.name in expiring or node.restart_required for node in self.workers
        )
        return Plan(max(0, min(demand - spare, self._max_size - count, MAX_PENDING - len(pending))))
