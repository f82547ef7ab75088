"""Enforces the concurrency limits that OOM victims place on their machines (``Task.oom_limits``).

A throttle *covers* the machine's victims and the other tasks of their jobs and programs. These start only while fewer
of them are running than the lowest limit, and are not prefetched. If a victim is killed again at a limit of 1, other
tasks must hold the memory, so the throttle becomes *exclusive* for a while: it covers all tasks.

Tasks that are blocked on other tasks do not count, which prevents deadlocks. Nor do tasks that outlast a drain timeout:
they may be services that never finish. Running victims have no such timeout.

The limit is stored in the victim, so it survives a failover and needs no command to lift it. Giving the victim more
slots instead would do nothing for one-slot nodes that share a machine's memory.

See docs/guide/failures.md for the whole failure policy.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from raftd.scheduler.planning.machine_sizes import MachineSizes
from raftd.scheduler.state.capacity import can_run
from raftd.scheduler.state.model import Node, OomLimit, Task, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import WorkloadKey, classify, workload_key
from raftd.spec.reasons import ReasonCode, code_of

DRAIN_TIMEOUT_MS = 30_000
"""How long a task counts toward the limit, from its start or the latest kill."""

SIBLING_DRAIN_TIMEOUT_MS = 3_600_000
"""The same for a task of a victim's job or program, which probably holds the memory that the victim needs."""

EXCLUSIVE_MS = 3_600_000
"""How long a throttle covers all tasks, after a victim was killed again at a limit of 1."""


@dataclass(slots=True)
class Throttle:
    """A machine's concurrency limit.

    Attributes:
        nodes: the names of the machine's nodes.
        victims: the ids of the tasks that must finish before it is lifted.
        workloads: the victims' jobs and programs. Tasks with neither a job nor a submitter id are unrelated.
        exclusive_ms: how much longer it covers all tasks; 0 if it does not.
        running: the number of tasks that count toward it. A plan adds its placements.
    """

    max_tasks: int
    nodes: list[str]
    victims: set[int]
    workloads: set[WorkloadKey]
    exclusive_ms: int
    running: int = 0

    def covers(self, task: Task | TaskSpec) -> bool:
        """Return whether a task must obey the limit, and counts toward it."""
        is_victim = isinstance(task, Task) and task.id in self.victims
        return is_victim or self.exclusive_ms > 0 or workload_key(task) in self.workloads

    @property
    def is_full(self) -> bool:
        """Whether the machine must not start another covered task."""
        return self.running >= self.max_tasks


def find_throttles(state: State, unusable: AbstractSet[str], now_ms: int) -> dict[str, Throttle]:
    """Return the throttles by node name. The nodes of one machine share an instance.

    Args:
        unusable: names of nodes that must receive no tasks.
    """
    if not state.indexes.oom_limits:
        return {}
    machines: dict[str, list[Node]] = {}
    for node in state.nodes.values():
        if node.machine in state.indexes.oom_limits:
            machines.setdefault(node.machine, []).append(node)
    throttles: dict[str, Throttle] = {}
    sizes = MachineSizes(state)
    for machine, nodes in machines.items():
        limits = {
            task_id: limit
            for task_id, limit in state.indexes.oom_limits[machine].items()
            if _needs_machine(state.tasks[task_id], nodes, sizes, unusable, now_ms)
        }
        if limits:
            throttle = _build_throttle(state, limits, nodes, now_ms)
            throttles.update({node.name: throttle for node in nodes})
    return throttles


def covering(throttles: Mapping[str, Throttle], task: Task | TaskSpec) -> dict[str, Throttle]:
    """Select the throttles that a task must obey."""
    return {name: throttle for name, throttle in throttles.items() if throttle.covers(task)}


def _needs_machine(
    victim: Task, nodes: Iterable[Node], sizes: MachineSizes, unusable: AbstractSet[str], now_ms: int
) -> bool:
    """Return whether a victim runs on one of a machine's nodes, or could start there soon."""
    if victim.current is not None:
        return any(node.name == victim.current.node for node in nodes)
    if victim.not_before_ms > now_ms + DRAIN_TIMEOUT_MS:
        return False
    task_class, too_small = classify(victim.spec), sizes.too_small(victim, unusable, now_ms)
    return any(node.name not in too_small and can_run(node, task_class, now_ms) for node in nodes)


def _exclusive_ms(victim: Task, limit: OomLimit, names: Sequence[str], now_ms: int) -> int:
    """Return how much longer a victim needs the machine with these nodes to itself."""
    # A kill that cannot lower the limit is charged as a crash. The kill count rules out an unrelated crash.
    if limit.max_tasks > 1 or not victim.crashes:
        return 0
    kill_count = sum(
        attempt.node in names and code_of(attempt.reason) == ReasonCode.OUT_OF_MEMORY
        for attempt in victim.attempts_since_retry
    )
    return max(limit.killed_at_ms + EXCLUSIVE_MS - now_ms, 0) if kill_count > 1 else 0


def _build_throttle(
    state: State, limits: Mapping[int, OomLimit], nodes: Sequence[Node], now_ms: int
) -> Throttle:
    killed_at_ms = max(limit.killed_at_ms for limit in limits.values())
    names, victims = sorted(node.name for node in nodes), [state.tasks[task_id] for task_id in limits]
    throttle = Throttle(
        max_tasks=min(limit.max_tasks for limit in limits.values()),
        nodes=names,
        victims=set(limits),
        workloads={(owner, source) for owner, source in map(workload_key, victims) if source},
        exclusive_ms=max(_exclusive_ms(victim, limits[victim.id], names, now_ms) for victim in victims),
    )
    active_ids = [task_id for node in nodes for task_id in node.occupants if task_id not in node.waiting]
    for task_id in active_ids:
        task = state.tasks[task_id]
        is_sibling = workload_key(task) in throttle.workloads
        timeout_ms = SIBLING_DRAIN_TIMEOUT_MS if is_sibling else DRAIN_TIMEOUT_MS
        if task_id in limits or now_ms < max(killed_at_ms, task.attempts[-1].occupied_at_ms) + timeout_ms:
            throttle.running += throttle.covers(task)
    return throttle
