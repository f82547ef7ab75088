"""Fair turns: the order in which one plan looks at the tasks of the queue.

A *turn* is one chance to start a task. It goes to the owner who occupies the fewest slots. If the next task of this
owner needs GPUs, the turn goes to the owner with the fewest GPUs among those who wait for some. Owners with equal
numbers alternate. The tasks of one owner come in the order of the queue. A *class* is a group of tasks of one owner
that need the same from a node (``TaskClass``): if its first task finds no room, the plan skips the others.

Example: the cluster has six slots. Anna runs two tasks, Ben runs none, and both have many more in the queue::

    turn   slots of Anna   slots of Ben   goes to
    1      2               0              Ben
    2      2               1              Ben
    3      2               2              Anna, because Ben has had the last turn
    4      3               2              Ben

This alone could keep a large task waiting for ever. Say that Anna's next task needs four slots of one node, and that
only one becomes free at a time. It is her turn, but her task has no room, so Ben would get each slot. Therefore the
plan keeps the free slot for her task (``Ranking.hold``), and the task *keeps its turn*: it comes first in all later
plans until it starts, even if Ben has fewer slots than Anna by then. ``BlockedTasks`` decides which tasks keep their turns.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from heapq import heapify, heappop, heapreplace
from itertools import chain, islice

from raftd.scheduler.planning.missing_modules import MissingModules
from raftd.scheduler.planning.placement import Ranking, bottleneck
from raftd.scheduler.state.indexes import TaskClass, classify, key_task_id
from raftd.scheduler.state.model import Task, TaskSpec, TaskState
from raftd.scheduler.state.replicated import State

MAX_CLASSES = 1_000
"""One plan looks at this many classes of each owner at most."""

MAX_PROBES = 5_000
"""After this many looks at nodes and slots for one owner, a plan leaves that owner's other classes to the next plan."""


@dataclass(slots=True)
class PlannerState:
    """What a leader remembers from one plan to the next. A new leader begins without it.

    Attributes:
        holders: ids of the tasks that keep their turns (``BlockedTasks``). They come before all others, in this order.
        slot_turns, gpu_turns: for the owners who wait, the number of their last turn. Without this, the owner with
            the oldest tasks would always get the only GPU of a cluster.
        number: how many plans have looked at all of their classes.
        deferred: the classes that had no room, of owners who have used up ``MAX_PROBES``. The next plan leaves them out,
            so that it reaches the other classes of these owners.
        wasted_probes: about how many classes and nodes the last plan has looked at without placing a task.
        missing: the nodes that lack modules.
    """

    pinned: Sequence[int] = ()
    slot_turns: dict[str, int] = field(default_factory=dict)
    gpu_turns: dict[str, int] = field(default_factory=dict)
    number: int = 0
    deferred: frozenset[TaskClass] = frozenset()
    wasted_probes: int = 0
    missing: MissingModules = field(default_factory=MissingModules)


def queues_to_plan(state: State, last: PlannerState) -> dict[TaskClass, Iterable[int]]:
    """Return the queues that the next plan looks at.

    If an owner has more than ``MAX_CLASSES``, each plan takes another part of them. So the tasks of this owner may
    start in another order, but those of the other owners are in every plan.
    """
    queue = state.indexes.queue
    if len(queue) <= MAX_CLASSES and not last.deferred:
        return {**queue}
    chosen = [classify(task.spec) for task in map(state.tasks.get, last.pinned) if task]
    for classes in state.indexes.classes.values():
        start = last.number % -(-len(classes) // MAX_CLASSES) * MAX_CLASSES
        chosen += [key for key in islice(classes, start, start + MAX_CLASSES) if key not in last.deferred]
    return {key: queue[key] for key in chosen if key in queue}


class _OwnerQueue:
    """Some classes of tasks, in the order in which their owners get one resource.

    There is a heap of owners, and for each owner a heap of classes. So a turn costs the same with many of either. All
    values in them only grow. An entry is corrected when it is at the top.

    Args:
        heads: the queue key of the next task of each class. The caller changes it, and removes classes.
        last_turns: see ``PlannerState``.

    Attributes:
        used: how much of the resource each owner has.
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
        self.used = dict.fromkeys(self._classes, 0)
        self.last_turns = {owner: last_turns.get(owner, 0) for owner in self._classes}
        self._turn = max(self.last_turns.values(), default=0)
        self._order = [(-1, 0, 0, owner) for owner in sorted(self._classes)]

    def peek(self) -> TaskClass | None:
        """Return the class whose turn it is; None if none is left."""
        if len(self._heads) == 1:
            return next(iter(self._heads))  # the usual case: one class
        order = self._order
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
            entry = self.used[owner], self.last_turns[owner], heap[0][0], owner
            heapreplace(order, entry)
            if order[0] is entry:
                return heap[0][1]
        return None

    def charge(self, owner: str, amount: int) -> None:
        """Count a turn of an owner."""
        self.used[owner] += amount
        self._turn += 1
        self.last_turns[owner] = self._turn


class FairShareQueue:
    """The pending tasks in the order of their turns.

    Call ``record_placement`` for each task that gets a slot. Otherwise there is no room for its class, and the other tasks of
    the class are left out.

    Args:
        queues: the queue keys of each class, in ascending order.
        skipped: ids of tasks in ``queues`` that must be left out.
        placing: pending tasks that proposed commands will start.

    Attributes:
        top_owners: if several owners wait, those of them who occupy the most slots when the plan begins.
    """

    def __init__(
        self,
        state: State,
        queues: Mapping[TaskClass, Iterable[int]],
        skipped: AbstractSet[int],
        placing: Iterable[Task],
        last: PlannerState,
    ) -> None:
        self._state, self._skipped = state, skipped
        self._queues = {task_class: iter(keys) for task_class, keys in queues.items()}
        self._heads: dict[TaskClass, int] = {}
        for task_class in queues:
            self._advance(task_class)
        heads = self._heads
        self.slots = _OwnerQueue(heads, heads, last.slot_turns)
        self.gpus = _OwnerQueue(filter(_milli_gpus, heads), heads, last.gpu_turns)
        self._pinned: dict[TaskClass, None] = {}  # the task that is first in such a class now gets the turn
        self.top_owners: set[str] = set()
        if len(self.slots.used) > 1:
            for task in filter(None, map(state.tasks.get, last.pinned)):
                task_class = classify(task.spec)
                if (
                    task_class in heads
                    and task.id not in skipped
                    and task.state is TaskState.PENDING
                    and not task.spec.paused
                ):
                    self._pinned[task_class] = None
            self._count_usage(placing)
            peak = max(self.slots.used.values())
            self.top_owners = {owner for owner, used in self.slots.used.items() if used == peak}

    def __iter__(self) -> Iterator[tuple[Task, TaskClass]]:
        for task_class in chain(self._pinned, iter(self._next_class, None)):
            yield self._state.tasks[key_task_id(self._heads.pop(task_class))], task_class

    def record_placement(self, task_class: TaskClass) -> None:
        """Count a task of this class for its owner, and go on with the next task of the class."""
        self.slots.charge(task_class.owner, task_class.slots)
        if milli_gpus := _milli_gpus(task_class):
            self.gpus.charge(task_class.owner, milli_gpus)
        self._advance(task_class)

    def _next_class(self) -> TaskClass | None:
        if len(self._heads) == 1:  # the usual case, which needs no heaps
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
        # Tasks that wait for other tasks do not count, or their children might never get a turn.
        for node in [node for node in state.nodes.values() if node.waiting]:
            for spec in [state.tasks[item].spec for item in node.waiting if item in node.executing]:
                amounts.append((spec.owner, -spec.slots, -_milli_gpus(spec)))
        for owner, slots, milli_gpus in amounts:
            if owner in self.slots.used:
                self.slots.used[owner] += slots
            if owner in self.gpus.used:
                self.gpus.used[owner] += milli_gpus


class BlockedTasks:
    """The tasks that had a turn in this plan, but no room. Some of them keep their turns until they start.

    A blocked task keeps its turn in two cases:

    1. A part of what it needs is kept free for it. Example: Anna's task needs four slots, and two are kept free. If Ben
       had the next turn, he would take these two, and her task would begin to wait again.
    2. Its owner could have had a slot, or has got one for a later task. Example: Anna's first task waits for the limit
       ``db=1``, and her later ones start. So she has more slots than Ben whenever ``db`` is free, and Ben's tasks with
       this limit would always come first.

    Case 2 has two restrictions, so that the shares stay fair. Of the tasks of one owner that lack the same
    (``Ranking.lack``), only the first keeps its turn. And none does while an older task of this owner has what they
    lack: if an older task of Anna holds ``db``, Ben is next.
    """

    def __init__(self, state: State, ranking: Ranking) -> None:
        self._state, self._ranking = state, ranking
        self._tasks: list[tuple[Task, TaskClass, str, bool]] = []

    def add(self, task: Task, task_class: TaskClass) -> None:
        """Note a task in its turn, before anything is kept free for it."""
        self._tasks.append(
            (task, task_class, self._ranking.blocker(task_class), self._ranking.has_spare_slot(task_class))
        )

    def pinned(self, previous: Iterable[Task], started: Mapping[int, Task]) -> list[int]:
        """Return the next ``PlannerState.holders``, from the present ones and the tasks that are being placed, by id."""
        order, ranking = self._state.indexes.queue_key, self._ranking
        # The classes that have kept their turns before, and those of case 1.
        pinned = {classify(task.spec) for task in previous if task.id not in started}
        pinned |= {hold.task_class for hold in ranking.holds.values() if hold.is_partial}
        latest = {task.spec.owner: task for task in started.values()}
        oldest = None
        first: dict[tuple[str, str], Task] = {}
        for task, task_class, blocker, had_slot in self._tasks:
            key = task_class.owner, blocker
            if task_class not in pinned and key not in first:  # case 2
                if not had_slot and order(latest.get(task_class.owner, task)) <= order(task):
                    continue
                oldest = self._oldest_running(started) if oldest is None else oldest
                if oldest.get(key, task.id) < task.id:
                    continue
            if (key not in first or order(task) < order(first[key])) and ranking.could_run(task_class):
                first[key] = task
        return [task.id for task in first.values()]

    def _oldest_running(self, started: Iterable[int]) -> dict[tuple[str, str], int]:
        """Return the oldest task that runs or starts, by its owner and by its sort and each of its limits."""
        oldest = {}
        running = [node.occupants for node in self._state.nodes.values()]
        newest = max(task.id for task, *_ in self._tasks)  # later ones do not count, and they can be many
        for task_id in sorted([id_ for id_ in chain(started, *running) if id_ < newest], reverse=True):
            spec = self._state.tasks[task_id].spec
            for name in (bottleneck(spec), *dict(spec.needs.limits if spec.needs else ())):
                oldest[spec.owner, name] = task_id
        return oldest


def _milli_gpus(spec: TaskClass | TaskSpec) -> int:
    return 0 if spec.needs is None else spec.needs.milli_gpus
