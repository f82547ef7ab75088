"""Write buffering for slot updates.

One log entry can start and finish hundreds of attempts on a node. Commands therefore mutate a ``NodeSlots``, and the
immutable node record is replaced once, after the entry's last command.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from raftd.scheduler.state.model import Node


class NodeSlots:
    """A mutable copy of a node's slots, used while applying an entry.

    A vacated slot stays idle until ``promote`` starts its next prefetched task.

    Attributes:
        node: the node record, with its slots as they were before the entry.
        executing: per slot, the id of the running task, or None.
        prefetched: per slot, the queue of prefetched task ids.
        waiting: ids of the tasks blocked on other tasks.
        finished_at_ms: per slot, when the last attempt finished.
        changed: whether the node record needs to be rewritten.
    """

    __slots__ = ("changed", "executing", "finished_at_ms", "node", "prefetched", "waiting")

    def __init__(self, node: Node) -> None:
        self.node = node
        self.executing = list(node.executing)
        self.prefetched = [list(queue) for queue in node.prefetched] or [[] for _ in node.executing]
        self.waiting = node.waiting
        self.finished_at_ms = list(node.finished_at_ms) or [0] * len(node.executing)
        self.changed = False

    def is_occupied(self, slot: int) -> bool:
        """Return whether a slot has a running or prefetched task."""
        return self.executing[slot] is not None or bool(self.prefetched[slot])

    def has_capacity(self, count: int) -> bool:
        """Return whether ``count`` more slots may be occupied.

        Blocked tasks keep their slots, and the node adds slots to compensate (``Node.added_slots``). Unblocked tasks
        may occupy at most ``Node.slots``.
        """
        if not self.node.added_slots:
            return True
        busy = [
            self.is_occupied(slot) and self.executing[slot] not in self.waiting
            for slot in range(len(self.executing))
        ]
        return sum(busy) + count <= self.node.slots

    def set_waiting(self, task_ids: Iterable[int]) -> None:
        """Replace the set of blocked tasks."""
        self.changed = True
        self.waiting = tuple(task_ids)

    def occupy(self, slots: Sequence[int], task_id: int) -> None:
        """Assign a task to ``slots``, which must be free."""
        self.changed = True
        for slot in slots:
            self.executing[slot] = task_id

    def prefetch(self, slot: int, task_id: int) -> None:
        """Append a task to a busy slot's prefetch queue."""
        self.changed = True
        self.prefetched[slot].append(task_id)

    def remove(self, slots: Sequence[int], task_id: int) -> None:
        """Remove a task that is running on ``slots`` or prefetched to the first of them."""
        self.changed = True
        if self.executing[slots[0]] == task_id:
            for slot in slots:
                self.executing[slot] = None
        else:
            self.prefetched[slots[0]].remove(task_id)

    def retain_only(self, task_ids: Collection[int], now_ms: int) -> None:
        """Remove all tasks except the running tasks in ``task_ids``, freeing their slots as of ``now_ms``."""
        self.changed = True
        for slot, task_id in enumerate(self.executing):
            self.prefetched[slot].clear()
            if task_id not in task_ids:
                self.executing[slot] = None
                self.finished_at_ms[slot] = now_ms

    def record_run(
        self, slots: Sequence[int], started_at_ms: int, finished_at_ms: int, now_ms: int
    ) -> tuple[int, int]:
        """Record an attempt's start and end times, and return them adjusted for causality.

        The leader derives the times from executor messages, which can be delayed or reach different leaders.
        Consecutive attempts on a slot may then appear to overlap, in which case the later one is shifted forward.
        """
        started_at_ms = min(started_at_ms, now_ms)
        overlap_ms = max(0, max([self.finished_at_ms[slot] for slot in slots]) - started_at_ms)
        started_at_ms += overlap_ms
        finished_at_ms = max(started_at_ms, min(finished_at_ms + overlap_ms, now_ms))
        for slot in slots:
            self.finished_at_ms[slot] = finished_at_ms
        return started_at_ms, finished_at_ms

    def promote(self) -> list[int]:
        """Start the next prefetched task on each free slot, and return the started task ids."""
        promoted = []
        for slot, queue in enumerate(self.prefetched):
            if queue and self.executing[slot] is None:
                self.executing[slot] = queue.pop(0)
                promoted.append(self.executing[slot] or 0)
        return promoted

    def to_record(self) -> Node:
        """Return the updated node record."""
        added_slots = self._resize() if self.waiting or self.node.added_slots else 0
        prefetched = tuple(map(tuple, self.prefetched)) if any(self.prefetched) else ()
        return replace(
            self.node,
            executing=tuple(self.executing),
            prefetched=prefetched,
            waiting=self.waiting,
            added_slots=added_slots,
            finished_at_ms=tuple(self.finished_at_ms),
        )

    def _resize(self) -> int:
        """Grow or shrink the slot lists to compensate for blocked tasks. Return the new ``Node.added_slots``."""
        assigned = {*self.executing, *(task_id for queue in self.prefetched for task_id in queue)}
        self.waiting = tuple(task_id for task_id in self.waiting if task_id in assigned)
        needed = self.node.slots + sum(task_id in self.waiting for task_id in self.executing)
        while len(self.executing) > needed and self.executing[-1] is None and not self.prefetched[-1]:
            self.executing.pop()
            self.prefetched.pop()
        while len(self.executing) < needed:
            self.executing.append(None)
            self.prefetched.append([])
        # Keep removed slots' timestamps, so that attempts on a re-added slot cannot overlap earlier ones.
        self.finished_at_ms += [0] * (needed - len(self.finished_at_ms))
        return len(self.executing) - self.node.slots
