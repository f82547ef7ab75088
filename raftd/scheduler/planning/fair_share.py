"""Fair share: the order in which a plan considers queued tasks.

Each *turn*, a chance to start one task, goes to the owner who occupies the fewest slots. If that owner's next task
requests GPUs, it goes instead to the owner with the fewest GPUs among those waiting for one. Ties are broken
round-robin, and each owner's tasks are taken in queue order. An owner's tasks with identical requirements form a
``TaskClass``; if the head of a class does not fit, the plan skips the whole class.

Example: on a six-slot cluster, Anna is running two tasks and Ben none, and both have a backlog::

    turn   Anna's slots   Ben's slots   winner
    1      2              0             Ben
    2      2              1             Ben
    3      2              2             Anna (tie; Ben went last)
    4      3              2             Ben

On its own, this could starve large tasks. If Anna's next task needs four slots on one node and they free up one at a
time, it never fits, and Ben takes every slot. The plan therefore holds the free slot for her task (``Ranking.hold``)
and *pins* the task: it goes first in every later plan until it starts, even if Ben has fewer slots by then.
``BlockedTasks`` decides which tasks are pinned.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from heapq import heapify, heappop, heapreplace, merge
from itertools import chain, islice

from raftd.scheduler.planning.disk_space import DiskTable
from raftd.scheduler.planning.exclusions import Exclusions
from raftd.scheduler.planning.low_space import LowSpacePolicy
from raftd.scheduler.planning.placement import Ranking, bottleneck
from raftd.scheduler.state.indexes import key_task_id
from raftd.scheduler.state.model import Task, TaskSpec, TaskState
from raftd.scheduler.state.ordered_keys import OrderedKeys
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import TaskClass, WorkloadKey, classify, workload_key

MAX_CLASSES = 1_000
"""Maximum number of task classes per owner that one plan considers."""

MAX_PROBES = 5_000
"""Per-owner budget of wasted node and slot checks (*probes*). Remaining classes are deferred to the next plan."""


@dataclass(slots=True)
class PlannerState:
    """Leader-local state carried from one plan to the next. A new leader starts afresh.

    Attributes:
        pinned: ids of the tasks that go before all others, in order (see ``BlockedTasks``).
        slot_turns, gpu_turns: each waiting owner's last turn number, for round-robin. Without it, the owner with the
            oldest tasks would monopolize a cluster's only GPU.
        plan_count: the number of plans that have covered all their classes.
        deferred: unplaceable classes of owners who exhausted ``MAX_PROBES``. The next plan skips them in order to reach
            those owners' other classes.
        wasted_probes: an estimate of the last plan's class and node checks that led to no placement.
        exclusions: the nodes on which jobs and programs keep failing.
        disks: the space on the nodes that have refused a task for lack of it.
        low_space: holds one owner's tasks while a member is low on disk space.
    """

    pinned: Sequence[int] = ()
    slot_turns: dict[str, int] = field(default_factory=dict)
    gpu_turns: dict[str, int] = field(default_factory=dict)
    plan_count: int = 0
    deferred: frozenset[TaskClass] = frozenset()
    wasted_probes: int = 0
    exclusions: Exclusions = field(default_factory=Exclusions)
    disks: DiskTable = field(default_factory=DiskTable)
    low_space: LowSpacePolicy = field(default_factory=LowSpacePolicy)


def queues_to_plan(state: State, memo: PlannerState) -> dict[TaskClass, OrderedKeys[int]]:
    """Select the class queues for the next plan.

    For an owner with more than ``MAX_CLASSES`` classes, successive plans rotate through them. That owner's tasks may
    start out of order, but other owners are unaffected.
    """
    queue = state.indexes.queue
    if len(queue) <= MAX_CLASSES and not memo.deferred:
        return {**queue}
    selected = [classify(task.spec) for task in map(state.tasks.get, memo.pinned) if task]
    for classes in state.indexes.classes.values():
        start = memo.plan_count % -(-len(classes) // MAX_CLASSES) * MAX_CLASSES
        selected += [key for key in islice(classes, start, start + MAX_CLASSES) if key not in memo.deferred]
    return {key: queue[key] for key in selected if key in queue}


class _OwnerQueue:
    """Task classes, ordered by their owners' usage of one resource.

    A heap of owners, each with a heap of classes, keeps turns cheap however many there are of either. Keys only
    increase, so stale entries are fixed lazily when they reach the top.

    Args:
        heads: the queue key of each class's next task. The caller updates it and removes exhausted classes.
        last_turns: see ``PlannerState``.

    Attributes:
        usage: each owner's usage of the resource.
    """

    def __init__(
        self, classes: Iterable[TaskClass], heads: Mapping[TaskClass, int], last_turns: Mapping[str, int]
    ) -> None:
        self._heads = heads
        self._classes: dict[str, list[tuple[int, TaskClass]]] = {}
        for task_class in classes:
            self._classes.setdefault(task_class.owner, []).append((heads[task_class], task_class))
        for heap in self._classes.values():
            heapify(heap)
        self.usage = dict.fromkeys(self._classes, 0)
        self.last_turns = {owner: last_turns.get(owner, 0) for owner in self._classes}
        self._turn = max(self.last_turns.values(), default=0)
        self._owners = [(-1, 0, 0, owner) for owner in sorted(self._classes)]

    def peek(self) -> TaskClass | None:
        """Return the next class to serve, or None if all are exhausted."""
        order = self._owners
        while order:
            owner = order[0][-1]
            heap = self._classes[owner]
            while heap and (key := self._heads.get(heap[0][1])) != heap[0][0]:
                if key is None:
                    heappop(heap)
                else:
                    heapreplace(heap, (key, heap[0][1]))
            if not heap:
                heappop(order)
                continue
            entry = self.usage[owner], self.last_turns[owner], heap[0][0], owner
            heapreplace(order, entry)
            if order[0] is entry:
                return heap[0][1]
        return None

    def charge(self, owner: str, amount: int) -> None:
        """Add to an owner's usage, and move the owner to the back of the round-robin order."""
        self.usage[owner] += amount
        self._turn += 1
        self.last_turns[owner] = self._turn


class FairShareQueue:
    """Iterates over pending tasks in fair-share order.

    Call ``record_placement`` for each task that is placed. Otherwise its class is considered unplaceable, and the rest
    of the class is skipped.

    Args:
        queues: each class's queue keys.
        due: the ascending keys of tasks that are about to enter the queues.
        skipped: ids of queued tasks to ignore.
        placing: pending tasks with in-flight placements.

    Attributes:
        top_owners: the waiting owners who occupy the most slots at the start of the plan; empty if only one waits.
    """

    def __init__(
        self,
        state: State,
        queues: Mapping[TaskClass, OrderedKeys[int]],
        due: Mapping[TaskClass, Sequence[int]],
        skipped: AbstractSet[int],
        placing: Iterable[Task],
        memo: PlannerState,
    ) -> None:
        self._state, self._skipped = state, skipped
        self._queued, self._due = queues, due
        self._queues = {task_class: iter(keys) for task_class, keys in queues.items()}
        for task_class, keys in due.items():
            self._queues[task_class] = iter(merge(queues.get(task_class, ()), keys))
        self._skipped_workloads: dict[TaskClass, dict[WorkloadKey, OrderedKeys[int]]] = {}
        self._heads: dict[TaskClass, int] = {}
        for task_class in self._queues:
            self._advance(task_class)
        heads = self._heads
        self.slots = _OwnerQueue(heads, heads, memo.slot_turns)
        self.gpus = _OwnerQueue(filter(_milli_gpus, heads), heads, memo.gpu_turns)
        # The pinned tasks' keys. A pin applies to the current head of the task's class.
        self._pinned: dict[TaskClass, int] = {}
        self._skipped_at: dict[TaskClass, int] = {}  # the key at which a workload was last skipped
        self.top_owners: set[str] = set()
        if len(self.slots.usage) > 1:
            for task in filter(None, map(state.tasks.get, memo.pinned)):
                task_class = classify(task.spec)
                if (
                    task_class in heads
                    and task.id not in skipped
                    and task.state is TaskState.PENDING
                    and not task.spec.paused
                ):
                    self._pinned[task_class] = state.indexes.queue_key(task)
            self._count_usage(placing)
            peak = max(self.slots.usage.values())
            self.top_owners = {owner for owner, usage in self.slots.usage.items() if usage == peak}

    def __iter__(self) -> Iterator[tuple[Task, TaskClass]]:
        for task_class in chain(self._pinned_turns(), iter(self._next_class, None)):
            yield self._state.tasks[key_task_id(self._heads.pop(task_class))], task_class

    def record_placement(self, task_class: TaskClass) -> None:
        """Charge a placed task to its owner, and advance to the next task in its class."""
        self.slots.charge(task_class.owner, task_class.slots)
        if milli_gpus := _milli_gpus(task_class):
            self.gpus.charge(task_class.owner, milli_gpus)
        self._advance(task_class)

    def skip_task(self, task_class: TaskClass) -> None:
        """Advance past a task that was not placed, although the rest of its class may be."""
        self._advance(task_class)

    def skip_while(self, task_class: TaskClass, is_skipped: Callable[[int], bool]) -> int:
        """Like ``skip_task``, but continue while the ids satisfy a predicate. Return how many tasks were skipped."""
        count = 0
        for key in self._queues[task_class]:
            if (task_id := key_task_id(key)) not in self._skipped and not is_skipped(task_id):
                self._heads[task_class] = key
                break
            count += 1
        return count

    def skip_workload(self, task: Task, task_class: TaskClass) -> bool:
        """Advance past a task and the rest of its job or program. Return whether its class has other tasks."""
        if task_class.submitter_id:
            return False  # the class holds nothing else
        indexes, workload = self._state.indexes, workload_key(task)
        key, keys = indexes.queue_key(task), indexes.workload_queues.get((task_class, workload))
        self._skipped_at[task_class] = key
        if workload[1] and keys and keys.has_above(key) and task_class in self._queued:
            skipped = self._skipped_workloads.setdefault(task_class, {})
            skipped[workload] = keys
            queued = self._queued[task_class].difference_above(key, skipped.values())
            due = [other for other in self._due.get(task_class, ()) if other > key]
            self._queues[task_class] = iter(merge(queued, due))
        self._advance(task_class)
        return task_class in self._heads

    def _pinned_turns(self) -> Iterator[TaskClass]:
        """Yield each pinned class, and again while throttled tasks ahead of the pinned one use up its turn."""
        for task_class, pinned_key in self._pinned.items():
            while task_class in self._heads:
                yield task_class
                if self._skipped_at.pop(task_class, pinned_key) >= pinned_key:
                    break

    def _next_class(self) -> TaskClass | None:
        if len(self._heads) == 1:  # fast path: bypass the heaps
            return next(iter(self._heads))
        task_class = self.slots.peek()
        if task_class is not None and _milli_gpus(task_class):
            return self.gpus.peek() or task_class
        return task_class

    def _advance(self, task_class: TaskClass) -> None:
        for key in self._queues[task_class]:
            if key_task_id(key) not in self._skipped:
                self._heads[task_class] = key
                return

    def _count_usage(self, placing: Iterable[Task]) -> None:
        state = self._state
        amounts = [(owner, *amount) for owner, amount in state.indexes.occupied.items()]
        amounts += [(item.spec.owner, item.spec.slots, _milli_gpus(item.spec)) for item in placing]
        # Discount tasks that are blocked on other tasks, or their children could starve.
        for node in [state.nodes[name] for name in state.indexes.waiting_nodes]:
            for spec in [state.tasks[item].spec for item in node.waiting if item in node.executing]:
                amounts.append((spec.owner, -spec.slots, -_milli_gpus(spec)))
        for owner, slots, milli_gpus in amounts:
            if owner in self.slots.usage:
                self.slots.usage[owner] += slots
            if owner in self.gpus.usage:
                self.gpus.usage[owner] += milli_gpus


class BlockedTasks:
    """Collects the tasks that did not fit in their turn, and decides which of them to pin.

    A blocked task is pinned in two cases:

    1. Some of its resources are already held. Suppose Anna's task needs four slots and two are held. If Ben went next,
       he would take those two, and her task would have to start over.
    2. Its owner could have had a slot, or received one for a later task. Suppose Anna's first task waits for the limit
       ``db=1`` while her later ones start. She then has more slots than Ben whenever ``db`` is free, so his tasks would
       always win that limit.

    To keep shares fair, case 2 pins only an owner's first task per blocking resource (``Ranking.blocker``), and none
    while an older task of the same owner uses that resource. If an older task of Anna's holds ``db``, Ben is next.
    """

    def __init__(self, state: State, ranking: Ranking) -> None:
        self._state, self._ranking = state, ranking
        self._tasks: list[tuple[Task, TaskClass, str, bool]] = []

    def add(self, task: Task, task_class: TaskClass) -> None:
        """Record a blocked task. Call this before holding resources for it."""
        self._tasks.append(
            (task, task_class, self._ranking.blocker(task_class), self._ranking.has_spare_slot(task_class))
        )

    def pinned(self, previous: Iterable[Task], started: Mapping[int, Task]) -> list[int]:
        """Return the next ``PlannerState.pinned``, given the previous pins and the tasks being placed, by id."""
        order, ranking = self._state.indexes.queue_key, self._ranking
        # Classes that are already pinned, plus case 1.
        pinned = {classify(task.spec) for task in previous if task.id not in started}
        pinned |= {hold.task_class for hold in ranking.holds.values() if hold.is_partial}
        last_started = {task.spec.owner: task for task in started.values()}
        oldest = None
        pins: dict[tuple[str, str], Task] = {}
        for task, task_class, blocker, had_slot in self._tasks:
            key = task_class.owner, blocker
            if task_class not in pinned and key not in pins:  # case 2
                if not had_slot and order(last_started.get(task_class.owner, task)) <= order(task):
                    continue
                oldest = self._oldest_running(started) if oldest is None else oldest
                if oldest.get(key, task.id) < task.id:
                    continue
            if (key not in pins or order(task) < order(pins[key])) and ranking.has_feasible_node(task_class):
                pins[key] = task
        return [task.id for task in pins.values()]

    def _oldest_running(self, started: Iterable[int]) -> dict[tuple[str, str], int]:
        """Map each (owner, bottleneck or limit name) to the id of the oldest running or starting task."""
        oldest = {}
        running = [node.occupants for node in self._state.nodes.values()]
        max_id = max(task.id for task, *_ in self._tasks)  # newer tasks are irrelevant and may be numerous
        for task_id in sorted([id_ for id_ in chain(started, *running) if id_ < max_id], reverse=True):
            spec = self._state.tasks[task_id].spec
            for name in (bottleneck(spec), *dict(spec.resources.limits if spec.resources else ())):
                oldest[spec.owner, name] = task_id
        return oldest


def _milli_gpus(spec: TaskClass | TaskSpec) -> int:
    return 0 if spec.resources is None else spec.resources.milli_gpus
