"""The choice of a node for a task, among all nodes that could run it now.

``Settings.placement`` says whether the least busy or the busiest node is chosen. The load of a node is the share of its
slots that are occupied, so a node with more slots gets more tasks. Nodes with equal loads are sorted by name.

Tasks of one class (kind, required labels, number of slots) have the same candidates. For a class without required
labels, candidates are read from an index that is sorted by load, and only as many as a plan needs. For a class with
labels, the index of labels returns the few nodes that have them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from heapq import heappop, heappush, merge

from raftd.scheduler.indexes import TaskClass, load_of
from raftd.scheduler.model import Node, Placement
from raftd.scheduler.room import can_run
from raftd.scheduler.state import State

Place = tuple[str, int, int, tuple[int, ...]]
"""Node name, incarnation, slot and extra slots, in the order of the fields of Occupy."""


@dataclass(frozen=True, slots=True)
class Held:
    """The free slots of one node, which are kept for a task that needs several slots at once.

    Attributes:
        slots: how many slots the task needs.
    """

    node: str
    task_id: int
    slots: int


class _Candidates:
    """The nodes that could run tasks of one class, the preferred node first.

    The order depends on the loads of the nodes, including commands that are proposed but not applied. For most nodes
    there are no such commands: ``untouched`` yields these nodes in order, from an index of the applied state. The other
    nodes are in a heap. Each time that a task is placed on a node, the node is added to the heap with its new load, and
    its older entries become invalid.
    """

    __slots__ = ("_class", "_heap", "_ranking", "_seen", "_untouched", "_upcoming")

    def __init__(self, ranking: Ranking, wanted: TaskClass, untouched: Iterator[tuple[int, str]]) -> None:
        self._ranking = ranking
        self._class = wanted
        self._untouched = untouched
        self._upcoming = next(untouched, None)
        self._heap: list[tuple[int, str]] = []
        self._seen = 0

    def best(self) -> str | None:
        """Return the preferred node that has room for a task of this class, or None."""
        heap, ranking = self._heap, self._ranking
        while self._seen < len(ranking.touched):
            self._offer(ranking.touched[self._seen])
            self._seen += 1
        while True:
            while heap and not self._holds(*heap[0]):
                heappop(heap)
            upcoming = self._upcoming
            if upcoming is None or (heap and heap[0][0] <= upcoming[0]):
                return heap[0][1] if heap else None
            self._upcoming = next(self._untouched, None)
            if not ranking.is_touched(upcoming[1]):
                self._offer(upcoming[1])

    def _offer(self, name: str) -> None:
        if self._ranking.has_room(name, self._class):
            heappush(self._heap, (self._ranking.rank(name), name))

    def _holds(self, rank: int, name: str) -> bool:
        """Return whether the node ``name`` still has this rank, and room for the task."""
        return self._ranking.has_room(name, self._class) and self._ranking.rank(name) == rank


class Ranking:
    """The free slots that one plan can use, and the order in which nodes are preferred.

    Args:
        taken: slots that proposed commands will occupy, by node name.
        excluded: names of nodes on which nothing may be placed.
        now_ms: cluster time.

    Attributes:
        touched: names of the nodes whose loads in the applied state are out of date, because tasks are being placed on
            them. Each placement by this plan appends a name, even if it is in the list already: the load has changed
            again, so the node must be ranked again.
        held: free slots that are kept for a task that needs several (``hold``), or None.
    """

    def __init__(
        self, state: State, taken: Mapping[str, set[int]], excluded: AbstractSet[str], now_ms: int
    ) -> None:
        self._state = state
        self._now_ms = now_ms
        self.excluded = excluded
        self._taken = taken
        self._mine: dict[str, set[int]] = {}
        self._sign = -1 if state.settings.placement is Placement.BINPACK else 1
        self._candidates: dict[TaskClass, _Candidates] = {}
        self.touched: list[str] = list(taken)
        self.held: Held | None = None

    def offers(self, wanted: TaskClass) -> bool:
        """Return whether any node has room for a task of this class now."""
        return self._best(wanted) is not None

    def take(self, wanted: TaskClass, avoided: AbstractSet[str] = frozenset()) -> Place | None:
        """Take the slots for a task of this class, or return None if there is no room.

        Args:
            avoided: names of nodes that get the task only if no other node has room.
        """
        name = self._best(wanted)
        if name is None:
            return None
        if name in avoided:
            others = {node.name for node in self._known(wanted) if self.has_room(node.name, wanted)} - avoided
            name = min(others, key=lambda other: (self.rank(other), other), default=name)
        slots = self._free_slots(name)[: wanted.slots]
        self._mine.setdefault(name, set()).update(slots)
        self.touched.append(name)
        return name, self._state.nodes[name].incarnation, slots[0], tuple(slots[1:])

    def hold(self, wanted: TaskClass, task_id: int) -> None:
        """Keep free slots for this task until the end of the plan, on the node that has the most of them.

        Without this, a task that needs several slots could wait for ever, because each slot that becomes free would go
        to a task that needs one. Tasks that come later in the queue are not placed on that node. So its slots become
        free one after the other, until there are enough for this task. A plan keeps slots for only one task, and not
        for a task that no node could ever run.
        """
        if self.held is not None:
            return
        fitting = [node for node in self._known(wanted) if self._fits(node, wanted)]
        if fitting:
            node = min(fitting, key=lambda node: (-len(self._free_slots(node.name)), node.name))
            self.held = Held(node.name, task_id, wanted.slots)

    def is_touched(self, name: str) -> bool:
        """Return whether something is being placed on this node."""
        return name in self._taken or name in self._mine

    def rank(self, name: str) -> int:
        """Return the rank of a node, as if all proposed commands were applied. Nodes with lower ranks are preferred."""
        slots = self._state.nodes[name].slots
        return self._sign * load_of(slots - len(self._free_slots(name)), slots)

    def has_room(self, name: str, wanted: TaskClass) -> bool:
        """Return whether a task of this class can be placed on the node now."""
        node = self._state.nodes.get(name)
        return (
            node is not None
            and (self.held is None or name != self.held.node)
            and self._fits(node, wanted)
            and len(self._free_slots(name)) >= wanted.slots
        )

    def _best(self, wanted: TaskClass) -> str | None:
        if any(label not in self._state.indexes.labelled for label in wanted.require):
            return None  # the task requires a label that no node has, so do not look at the nodes
        candidates = self._candidates.get(wanted)
        if candidates is None:
            candidates = self._candidates[wanted] = _Candidates(self, wanted, self._untouched(wanted))
        return candidates.best()

    def _untouched(self, wanted: TaskClass) -> Iterator[tuple[int, str]]:
        if wanted.require:
            names = (node.name for node in self._known(wanted) if self.has_room(node.name, wanted))
            return iter(sorted((self.rank(name), name) for name in names))
        groups = [ranked for kinds, ranked in self._state.indexes.free.items() if wanted.kind in kinds]
        if self._sign > 0:
            return merge(*groups)
        return ((-load, name) for load, name in merge(*map(reversed, groups), reverse=True))

    def _known(self, wanted: TaskClass) -> Iterable[Node]:
        """Return all nodes that could ever run a task of this class, and possibly some others."""
        nodes, labelled = self._state.nodes, self._state.indexes.labelled
        if not wanted.require:
            return nodes.values()
        return [nodes[name] for name in min((labelled.get(label, {}) for label in wanted.require), key=len)]

    def _fits(self, node: Node, wanted: TaskClass) -> bool:
        return node.name not in self.excluded and can_run(node, wanted, self._now_ms)

    def _free_slots(self, name: str) -> list[int]:
        taken = self._taken.get(name, ())
        mine = self._mine.get(name, ())
        node = self._state.nodes[name]
        free = [
            slot
            for slot, task_id in enumerate(node.executing)
            if task_id is None and slot not in taken and slot not in mine
        ]
        # While a task waits for others, another task can run in its place, on an added slot. When the first task
        # continues, the added slot must stay empty, because the node would otherwise run too many tasks.
        return free[: max(0, node.slots_free - len({*taken, *mine}))] if node.added_slots else free
