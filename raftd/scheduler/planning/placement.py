"""Node selection: filtering and ranking the nodes that can run a task.

``Settings.placement`` selects the least loaded node (spread) or the most loaded one (binpack). Load is the fraction of
occupied slots, so larger nodes receive more tasks. Ties are broken by name.

All tasks in a class share their candidates. Without label constraints, candidates are read lazily from a load-ordered
index. With them, the label index yields the few matching nodes.

Data locality is ignored: in a small cluster, most tasks run on a node with a replica anyway.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from heapq import heappop, heappush, merge

from msgspec.structs import replace

from raftd.scheduler.planning.disk_space import DiskBudget
from raftd.scheduler.planning.throttle import covering, find_throttles
from raftd.scheduler.state.capacity import FreeCapacity, can_run, filter_waiting, free_capacity
from raftd.scheduler.state.indexes import node_load
from raftd.scheduler.state.model import Node, Task, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import TaskClass
from raftd.spec.resources import Resources
from raftd.spec.settings import Placement

SlotTarget = tuple[str, int, int, tuple[int, ...]]
"""Node name, incarnation, slot and extra slots, in ``Occupy`` field order."""

_NO_RESOURCES = Resources()


@dataclass(frozen=True, slots=True)
class Hold:
    """Slots, memory, GPUs and limits that a plan sets aside for a blocked task (``Ranking.hold``).

    Attributes:
        node: where the resources are held; empty if only limits are.
        is_partial: whether at least some of each requested resource (slots, memory, GPUs) is already free there.
    """

    task_id: int
    task_class: TaskClass
    node: str = ""
    is_partial: bool = False


class _NegativeCache:
    """Task classes for which a full node scan has failed in this plan.

    A class that differs only in owner, program or limits, or that requests more memory, would fail too. This avoids
    rescanning the nodes for every owner and size.
    """

    def __init__(self) -> None:
        self._min_mib: dict[tuple[TaskClass, int], int] = {}
        self._last_added: TaskClass | None = None

    def __contains__(self, task_class: TaskClass) -> bool:
        if task_class is self._last_added:  # fast path: checked again for every prefetched task
            return True
        if not self._min_mib:
            return False
        shape, memory_mib = _shape(task_class)
        return self._min_mib.get(shape, memory_mib + 1) <= memory_mib

    def add(self, task_class: TaskClass) -> None:
        shape, memory_mib = _shape(task_class)
        self._min_mib[shape] = memory_mib
        self._last_added = task_class


def _shape(task_class: TaskClass) -> tuple[tuple[TaskClass, int], int]:
    """Return the properties that determine where a class fits, as (everything but memory, memory)."""
    resources = task_class.resources or _NO_RESOURCES
    return (
        replace(task_class, resources=None, owner="", submitter_id=""),
        resources.milli_gpus,
    ), resources.memory_mib


class _CandidateQueue:
    """The nodes that can run one task class, best first.

    Ranks must reflect in-flight and planned placements. Most nodes have none, and ``untouched`` yields those in order
    from an index of the applied state. The rest are in a heap with lazy deletion: each placement pushes the node with
    its new rank and leaves its older entries stale.

    Args:
        max_nodes: maximum number of nodes to take from ``untouched``.
    """

    __slots__ = ("_class", "_heap", "_log_offset", "_lookahead", "_node_budget", "_ranking", "_untouched")

    def __init__(
        self, ranking: Ranking, task_class: TaskClass, untouched: Iterator[tuple[int, str]], max_nodes: float
    ) -> None:
        self._node_budget = max_nodes
        self._ranking = ranking
        self._class = task_class
        self._untouched = untouched
        self._lookahead = next(untouched, None)
        self._heap: list[tuple[int, str]] = []
        self._log_offset = 0

    def peek(self) -> str | None:
        """Return the best node with capacity for another task, or None."""
        heap, ranking = self._heap, self._ranking
        while self._log_offset < len(ranking.touched):
            self._try_push(ranking.touched[self._log_offset])
            self._log_offset += 1
        while True:
            while heap and not self._is_current(*heap[0]):
                heappop(heap)
            lookahead = self._lookahead if self._node_budget > 0 else None
            if lookahead is None or (heap and heap[0][0] <= lookahead[0]):
                return heap[0][1] if heap else None
            self._lookahead = next(self._untouched, None)
            if not ranking.is_touched(lookahead[1]):
                self._node_budget -= self._try_push(lookahead[1])

    def _try_push(self, name: str) -> bool:
        """Push a node onto the heap if the task fits there, and return whether it does."""
        if fits := self._ranking.can_place(name, self._class):
            heappush(self._heap, (self._ranking.rank(name), name))
        return fits

    def _is_current(self, rank: int, name: str) -> bool:
        """Return whether a heap entry is still valid: the rank is unchanged and the task still fits."""
        return self._ranking.can_place(name, self._class) and self._ranking.rank(name) == rank


class Ranking:
    """Ranks nodes for one plan, and tracks the slots, memory, GPUs and limits still available to it.

    Args:
        in_flight: slots claimed by in-flight commands, by node name.
        excluded: names of nodes that must receive no tasks.
        placing: pending tasks with in-flight placements, each with its node name.
        now_ms: cluster time.

    Attributes:
        touched: an append-only log of nodes whose load differs from the applied state. Every placement appends its
            node, even if already listed, so that the candidate queues rerank it.
        holds: the resources held for blocked tasks, by bottleneck (see ``hold``).
        probes: the number of feasibility checks so far.
        throttles: the concurrency limits of machines that ran out of memory, by node name.
        disks: the space on the nodes that have refused a task for lack of it; None if there are none.
    """

    def __init__(
        self,
        state: State,
        in_flight: Mapping[str, set[int]],
        excluded: AbstractSet[str],
        placing: Iterable[tuple[Task, str]],
        now_ms: int,
        disks: DiskBudget | None = None,
    ) -> None:
        self.disks = disks
        self._state = state
        self._now_ms = now_ms
        self.excluded = excluded
        self._in_flight = in_flight
        self._planned: dict[str, set[int]] = {}
        self._sign = -1 if state.settings.placement is Placement.BINPACK else 1
        self._candidates: dict[object, _CandidateQueue] = {}
        self.touched: list[str] = list(in_flight)
        self.holds: dict[str, Hold] = {}
        self.probes = 0
        self._held_slots: dict[str, int] = {}
        self._capacities: dict[str, FreeCapacity] = {}
        self._planned_limits: Counter[str] = Counter()
        self._unplaceable, self._unholdable = _NegativeCache(), _NegativeCache()
        self.throttles = find_throttles(state, excluded, now_ms)
        for task, name in placing:
            self.charge_throttle(name, task)
            if task.spec.resources is not None and name in state.nodes:
                self._charge(name, task.spec.resources)

    def charge_throttle(self, name: str, task: Task) -> None:
        """Count a task that is being placed on a node toward the machine's throttle, if that covers it."""
        if name in self.throttles and self.throttles[name].covers(task):
            self.throttles[name].running += 1

    def apply_throttles(
        self, task: Task, startable: TaskClass, prefetchable: TaskClass
    ) -> tuple[TaskClass, TaskClass]:
        """Restrict the classes with which a task is started and prefetched, to obey the throttles that cover it.

        Exclusive throttles are omitted from the first. They treat all tasks alike, so ``can_place`` enforces them.
        """
        if not self.throttles:
            return startable, prefetchable
        throttles = covering(self.throttles, task)
        full = {
            name for name, throttle in throttles.items() if throttle.is_full and not throttle.exclusive_ms
        }
        return startable.avoiding(full), prefetchable.avoiding(throttles.keys())

    def allocate(
        self, task_class: TaskClass, avoided: AbstractSet[str] = frozenset(), max_nodes: float = math.inf
    ) -> SlotTarget | None:
        """Allocate slots and resources for one task, or return None if it fits nowhere.

        Args:
            avoided: names of nodes to use only as a last resort.
            max_nodes: maximum number of untouched nodes that this plan may start filling with the class.
        """
        name = self._select_node(task_class, max_nodes)
        if name is None:
            return None
        if name in avoided:
            preferred = {
                node.name for node in self._prefilter(task_class) if self.can_place(node.name, task_class)
            } - avoided
            name = min(preferred, key=lambda other: (self.rank(other), other), default=name)
        slots = self._free_slots(name)[: task_class.slots]
        self._planned.setdefault(name, set()).update(slots)
        self.touched.append(name)
        if task_class.resources is not None:
            self._charge(name, task_class.resources)
        return name, self._state.nodes[name].incarnation, slots[0], tuple(slots[1:])

    def hold(self, task_class: TaskClass, task_id: int) -> Hold | None:
        """Hold resources for a blocked task for the rest of the plan, on the node that is closest to fitting it.

        This prevents starvation: small tasks would otherwise take every slot or byte as it is freed. Later tasks may
        use only the node's surplus, so resources accumulate there until the blocked task can start.

        To limit idle capacity, a plan makes one hold per ``bottleneck``, and none for a task that no node could ever
        run. Nor does it make one that needs a waiting task's resources (``Node.waiting``). That could deadlock, because
        the waiting task's children may need what is held.

        Returns:
            The hold, or None if none was made.
        """
        resources = task_class.resources or _NO_RESOURCES
        is_at_limit = self.is_at_limit(task_class)
        if is_at_limit and len(resources.limits) == 1:
            return None  # it is next in line for its only limit anyway
        resource = "limits" if is_at_limit else bottleneck(task_class)
        if resource in self.holds or task_class in self._unholdable or self._waiters_exhaust_limit(resources):
            return None
        feasible = [
            node.name
            for node in self._prefilter(task_class)
            if self._is_feasible(node, task_class)
            and free_capacity(self._state, node, node.waiting).try_fit(resources) is not None
        ]
        if not feasible:
            self._unholdable.add(task_class)
            return None
        if is_at_limit:
            hold = Hold(task_id, task_class)
            self._charge("", Resources(limits=resources.limits))
        else:
            name = max(sorted(feasible), key=lambda name: self._free_shares(name, task_class))
            hold = Hold(task_id, task_class, name, all(self._free_shares(name, task_class)))
            self._held_slots[name] = self._held_slots.get(name, 0) + task_class.slots
            self._charge(name, resources)
        self.holds[resource] = hold
        return hold

    def is_at_limit(self, task_class: TaskClass) -> bool:
        """Return whether any of the class's named limits is exhausted."""
        return task_class.resources is not None and bool(self._exhausted_limits(task_class.resources))

    def _exhausted_limits(self, resources: Resources) -> list[str]:
        limits, planned = self._state.indexes.limits, self._planned_limits
        return [
            name for name, limit in resources.limits if len(limits[name].running) + planned[name] >= limit
        ]

    def blocker(self, task_class: TaskClass) -> str:
        """Return what blocks a class: the name of an exhausted limit, or else its ``bottleneck``."""
        return min(
            self._exhausted_limits(task_class.resources or _NO_RESOURCES), default=bottleneck(task_class)
        )

    def has_spare_slot(self, task_class: TaskClass) -> bool:
        """Return whether an unconstrained single-slot task of the same kind would fit."""
        return self.fits_anywhere(replace(task_class, require=(), slots=1, resources=None))

    def fits_anywhere(self, task_class: TaskClass) -> bool:
        """Return whether a task of this class could be placed now."""
        return self._select_node(task_class, math.inf) is not None

    def has_feasible_node(self, task_class: TaskClass) -> bool:
        """Return whether any node could run the class if it were idle."""
        return task_class not in self._unholdable and any(
            self._is_feasible(node, task_class) for node in self._prefilter(task_class)
        )

    def spare_slots(self, name: str) -> int:
        """Return a node's free slots minus its held ones. Negative if a hold is still short of slots."""
        return len(self._free_slots(name)) - self._held_slots.get(name, 0)

    def is_touched(self, name: str) -> bool:
        """Return whether a node has in-flight or planned placements."""
        return name in self._in_flight or name in self._planned

    def rank(self, name: str) -> int:
        """Return a node's rank, including in-flight and planned placements. Lower is better."""
        slots = self._state.nodes[name].slots
        return self._sign * node_load(slots - len(self._free_slots(name)), slots)

    def can_place(self, name: str, task_class: TaskClass) -> bool:
        """Return whether a task of this class fits on the node now."""
        node = self._state.nodes.get(name)
        return (
            node is not None
            and self.spare_slots(name) >= task_class.slots
            and not (
                name in self.throttles and self.throttles[name].exclusive_ms and self.throttles[name].is_full
            )
            and self.fits_except_slots(node, task_class)
        )

    def fits_except_slots(self, node: Node, task_class: TaskClass) -> bool:
        """Return whether a task of this class would fit on the node now, given enough free slots."""
        resources = task_class.resources
        return self._is_feasible(node, task_class) and (
            resources is None or self._capacity(node.name).try_fit(resources) is not None
        )

    def _capacity(self, name: str) -> FreeCapacity:
        if name not in self._capacities:
            self._capacities[name] = free_capacity(self._state, self._state.nodes[name])
        return self._capacities[name]

    def _charge(self, name: str, resources: Resources) -> None:
        if resources.memory_mib or resources.milli_gpus:
            self._capacity(name).allocate(resources)
        for limit, _ in resources.limits:
            self._planned_limits[limit] += 1

    def _free_shares(self, name: str, task_class: TaskClass) -> tuple[float, float]:
        """Return the fractions of a task's request that are free on a node, as (memory and GPUs, slots).

        Later tasks cannot reduce these on a node with a hold, so the next plan picks the same node or a better one.
        """
        resources, capacity, shares = task_class.resources or _NO_RESOURCES, self._capacity(name), [1.0]
        if resources.memory_mib:
            shares.append(max(capacity.memory_mib, 0) / resources.memory_mib)
        if resources.milli_gpus:
            shares.append(
                capacity.free_share(capacity.best_gpus(resources), resources) / resources.milli_gpus
            )
        return min(shares), min(max(self.spare_slots(name), 0) / task_class.slots, 1.0)

    def _waiters_exhaust_limit(self, resources: Resources) -> bool:
        state = self._state
        return any(
            len(filter_waiting(state, state.indexes.limits[name].running)) >= limit
            for name, limit in resources.limits
        )

    def _select_node(self, task_class: TaskClass, max_nodes: float) -> str | None:
        if task_class in self._unplaceable or self.is_at_limit(task_class):
            return None
        shape = _shape(task_class)
        candidates = self._candidates.get(shape)
        if candidates is None:
            candidates = self._candidates[shape] = _CandidateQueue(
                self, task_class, self._untouched(task_class), max_nodes
            )
        name = candidates.peek()
        if name is None:
            self._unplaceable.add(task_class)
        return name

    def _untouched(self, task_class: TaskClass) -> Iterator[tuple[int, str]]:
        if task_class.require:
            names = (
                node.name for node in self._prefilter(task_class) if self.can_place(node.name, task_class)
            )
            return iter(sorted((self.rank(name), name) for name in names))
        groups = [ranked for kinds, ranked in self._state.indexes.free.items() if task_class.kind in kinds]
        if self._sign > 0:
            return merge(*groups)
        return ((-load, name) for load, name in merge(*map(reversed, groups), reverse=True))

    def _prefilter(self, task_class: TaskClass) -> Iterable[Node]:
        """Return a superset of the nodes that could ever run the class, using the most selective label."""
        nodes, labelled = self._state.nodes, self._state.indexes.labelled
        if not task_class.require:
            return nodes.values()
        return [
            nodes[name] for name in min((labelled.get(label, {}) for label in task_class.require), key=len)
        ]

    def _is_feasible(self, node: Node, task_class: TaskClass) -> bool:
        self.probes += 1
        return node.name not in self.excluded and can_run(node, task_class, self._now_ms)

    def _free_slots(self, name: str) -> list[int]:
        in_flight = self._in_flight.get(name, ())
        planned = self._planned.get(name, ())
        node = self._state.nodes[name]
        free = [
            slot
            for slot, task_id in enumerate(node.executing)
            if task_id is None and slot not in in_flight and slot not in planned
        ]
        # A waiting task lends its capacity to an added slot. Once it resumes, that slot must stay empty, or the node
        # would be oversubscribed.
        return free[: max(0, node.slots_free - len({*in_flight, *planned}))] if node.added_slots else free


def bottleneck(task_class: TaskClass | TaskSpec) -> str:
    """Return the scarcest type of resource that a task requests, ignoring named limits."""
    resources = task_class.resources or _NO_RESOURCES
    if resources.milli_gpus or resources.memory_mib:
        return "GPUs" if resources.milli_gpus else "memory"
    return "slots" if task_class.slots > 1 else "one slot"
