"""Enforces the concurrency limits that OOM victims place on their machines (``Task.oom_limits``).

A throttled machine starts a task only while it runs fewer than its lowest limit, and gets no prefetched tasks. Tasks
that are blocked on other tasks do not count, which prevents deadlocks. Nor do tasks that outlast a drain timeout: they
may be services that never finish. Running victims have no such timeout.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from raftd.scheduler.planning.exclusions import workload_key
from raftd.scheduler.state.capacity import can_run
from raftd.scheduler.state.model import Node, OomLimit, Task
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import classify

DRAIN_TIMEOUT_MS = 30_000
"""How long a task counts toward the limit, from its start or the latest kill."""

SIBLING_DRAIN_TIMEOUT_MS = 3_600_000
"""The same for a task of a victim's job or program, which probably holds the memory that the victim needs."""


@dataclass(slots=True)
class Throttle:
    """A machine's concurrency limit.

    Attributes:
        victims: sorted ids of the tasks that must finish before it is lifted.
        running: the number of tasks that count toward it. A plan adds its placements.
    """

    max_tasks: int
    victims: list[int]
    running: int = 0

    @property
    def is_full(self) -> bool:
        """Whether the machine must not start another task."""
        return self.running >= self.max_tasks


def find_throttles(state: State, now_ms: int) -> dict[str, Throttle]:
    """Return the throttles by node name. The nodes of one machine share an instance."""
    if not state.indexes.oom_limits:
        return {}
    machines: dict[str, list[Node]] = {}
    for node in state.nodes.values():
        if node.machine in state.indexes.oom_limits:
            machines.setdefault(node.machine, []).append(node)
    throttles: dict[str, Throttle] = {}
    for machine, nodes in machines.items():
        limits = {
            task_id: limit
            for task_id, limit in state.indexes.oom_limits[machine].items()
            if _needs_machine(state.tasks[task_id], nodes, now_ms)
        }
        if limits:
            throttle = _build_throttle(state, limits, nodes, now_ms)
            throttles.update({node.name: throttle for node in nodes})
    return throttles


def _needs_machine(victim: Task, nodes: Iterable[Node], now_ms: int) -> bool:
    """Return whether a victim runs on one of a machine's nodes, or could start there soon."""
    if victim.current is not None:
        return any(node.name == victim.current.node for node in nodes)
    if victim.not_before_ms > now_ms + DRAIN_TIMEOUT_MS:
        return False
    task_class = classify(victim.spec)
    return any(can_run(node, task_class, now_ms) for node in nodes)


def _build_throttle(
    state: State, limits: Mapping[int, OomLimit], nodes: Iterable[Node], now_ms: int
) -> Throttle:
    killed_at_ms = max(limit.killed_at_ms for limit in limits.values())
    workloads = {workload_key(state.tasks[task_id]) for task_id in limits}
    throttle = Throttle(min(limit.max_tasks for limit in limits.values()), sorted(limits))
    active_ids = [task_id for node in nodes for task_id in node.occupants if task_id not in node.waiting]
    for task_id in active_ids:
        task = state.tasks[task_id]
        is_sibling = (task.job_id or task.spec.submitter_id) and workload_key(task) in workloads
        timeout_ms = SIBLING_DRAIN_TIMEOUT_MS if is_sibling else DRAIN_TIMEOUT_MS
        if task_id in limits or now_ms < max(killed_at_ms, task.attempts[-1].occupied_at_ms) + timeout_ms:
            throttle.running += 1
    return throttle
