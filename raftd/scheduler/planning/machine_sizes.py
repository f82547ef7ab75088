"""Compares machines by memory, so that an OOM victim reaches a larger one before it fails.

A victim has too few attempts to try the sizes in ascending order, so it waits for the largest machines. The wait is
bounded, because it may fit where it was, and a large machine may run a service.

See docs/guide/failures.md for the whole failure policy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from raftd.scheduler.rules.occupy_vacate import OOM_ALONE_CRASH_LIMIT
from raftd.scheduler.state.capacity import can_run, total_capacity
from raftd.scheduler.state.model import Health, Task
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import classify

LARGER_FACTOR = 1.2
"""A machine is larger than another if it has over this many times the memory. Equal models differ slightly."""

LARGEST_WAIT_MS = 1_800_000
"""How long after a kill a victim waits for the largest machines, if another kill could fail it."""


class MachineSizes:
    """The memory that each machine's live nodes advertise in total."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._sizes_mib: Counter[str] = Counter()
        for node in state.nodes.values():
            if node.health is Health.UP:
                self._sizes_mib[node.machine] += total_capacity(node)[0]

    def larger_than(self, machines: Iterable[str]) -> set[str]:
        """Return the machines that are larger than all of ``machines``."""
        threshold_mib = LARGER_FACTOR * max(self._sizes_mib[machine] for machine in machines)
        return {machine for machine, size_mib in self._sizes_mib.items() if size_mib > threshold_mib}

    def too_small(self, victim: Task, unusable: AbstractSet[str], now_ms: int) -> set[str]:
        """Return the nodes that a victim skips while it waits for the largest machines that can run it.

        Trying the sizes in ascending order would use up its crash limit before it reached the largest.
        """
        state, sizes_mib = self._state, self._sizes_mib
        could_fail = victim.crashes + 1 >= min(state.settings.crash_limit, OOM_ALONE_CRASH_LIMIT)
        if not could_fail or now_ms >= largest_wait_deadline_ms(victim):
            return set()
        task_class, largest_mib = classify(victim.spec), 0
        for name, node in state.nodes.items():
            if (
                sizes_mib[node.machine] > largest_mib
                and name not in unusable
                and can_run(node, task_class, now_ms)
            ):
                largest_mib = sizes_mib[node.machine]
        return {
            name
            for name, node in state.nodes.items()
            if largest_mib > LARGER_FACTOR * sizes_mib[node.machine]
        }


def largest_wait_deadline_ms(victim: Task) -> int:
    """Return the cluster time at which a victim stops waiting for the largest machines."""
    return max(limit.killed_at_ms for limit in victim.oom_limits) + LARGEST_WAIT_MS
