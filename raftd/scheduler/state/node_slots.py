"""The slots of a node while an entry is applied.

One entry can start and end hundreds of attempts on a node. So the commands for attempts change only lists
(``NodeSlots``). The record of the node is replaced once, after the last command of the entry.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from raftd.scheduler.state.model import Node


class NodeSlots:
    """The slots of one node while an entry is applied.

    When the task that runs on a slot has ended, no task runs there until ``promote`` starts the next reserved one.

    Attributes:
        node: the record of the node. Its slots are still those from before the entry.
        executing: for each slot, the id of the running task, or None.
        reserved: for each slot, the ids of the reserved tasks, the next one first.
        waiting: ids of the tasks that wait for other tasks.
        ended_at_ms: for each slot, when its last attempt ended.
        changed: whether the record of the node must be replaced.
    """

    __slots__ = ("changed", "ended_at_ms", "executing", "node", "reserved", "waiting")

    def __init__(self, node: Node) -> None:
        self.node = node
        self.executing = list(node.executing)
        self.reserved = [list(queue) for queue in node.reserved] or [[] for _ in node.executing]
        self.waiting = node.waiting
        self.ended_at_ms = list(node.ended_at_ms) or [0] * len(node.executing)
        self.changed = False

    def is_occupied(self, slot: int) -> bool:
        """Return whether a task runs on the slot or waits for it."""
        return self.executing[slot] is not None or bool(self.reserved[slot])

    def has_capacity(self, count: int) -> bool:
        """Return whether tasks may occupy this many more slots.

        A task that waits for other tasks keeps its slots. The node adds slots for tasks that run in the meantime
        (``Node.added_slots``). The tasks that do not wait may occupy at most ``Node.slots`` slots.
        """
        if not self.node.added_slots:
            return True
        busy = [
            self.is_occupied(slot) and self.executing[slot] not in self.waiting
            for slot in range(len(self.executing))
        ]
        return sum(busy) + count <= self.node.slots

    def set_waiting(self, task_ids: Iterable[int]) -> None:
        """Set which tasks wait for other tasks."""
        self.changed = True
        self.waiting = tuple(task_ids)

    def run(self, slots: Sequence[int], task_id: int) -> None:
        """Let a task run on these slots, which must be free."""
        self.changed = True
        for slot in slots:
            self.executing[slot] = task_id

    def reserve(self, slot: int, task_id: int) -> None:
        """Add a task to the end of the queue of an occupied slot. The task is then called reserved."""
        self.changed = True
        self.reserved[slot].append(task_id)

    def remove(self, slots: Sequence[int], task_id: int) -> None:
        """Remove a task that is running on these slots, or reserved on the first of them."""
        self.changed = True
        if self.executing[slots[0]] == task_id:
            for slot in slots:
                self.executing[slot] = None
        else:
            self.reserved[slots[0]].remove(task_id)

    def retain_only(self, kept: Collection[int], now_ms: int) -> None:
        """Remove all tasks except these, which must be running. The slots of the others become free now."""
        self.changed = True
        for slot, task_id in enumerate(self.executing):
            self.reserved[slot].clear()
            if task_id not in kept:
                self.executing[slot] = None
                self.ended_at_ms[slot] = now_ms

    def record_run(
        self, slots: Sequence[int], started_at_ms: int, ended_at_ms: int, now_ms: int
    ) -> tuple[int, int]:
        """Record when an attempt has run on these slots. Return both times, corrected if they are impossible.

        The leader computes them from a message of the executor. A message can be late, or can go to another leader than
        the message before it. Then the times of two attempts seem to overlap, although the second one started after the
        first had ended. So move the second one to after the first.
        """
        started_at_ms = min(started_at_ms, now_ms)
        overlap_ms = max(0, max([self.ended_at_ms[slot] for slot in slots]) - started_at_ms)
        started_at_ms += overlap_ms
        ended_at_ms = max(started_at_ms, min(ended_at_ms + overlap_ms, now_ms))
        for slot in slots:
            self.ended_at_ms[slot] = ended_at_ms
        return started_at_ms, ended_at_ms

    def promote(self) -> list[int]:
        """Let the next reserved task of each free slot run; return the ids of these tasks."""
        promoted = []
        for slot, queue in enumerate(self.reserved):
            if queue and self.executing[slot] is None:
                self.executing[slot] = queue.pop(0)
                promoted.append(self.executing[slot] or 0)
        return promoted

    def to_record(self, index: int) -> Node:
        """Return the new record of the node."""
        added_slots = self._resize() if self.waiting or self.node.added_slots else 0
        reserved = tuple(map(tuple, self.reserved)) if any(self.reserved) else ()
        return replace(
            self.node,
            executing=tuple(self.executing),
            reserved=reserved,
            changed_index=index,
            waiting=self.waiting,
            added_slots=added_slots,
            ended_at_ms=tuple(self.ended_at_ms),
        )

    def _resize(self) -> int:
        """Add a slot for each running task that waits for other tasks. Remove added slots that are not needed.

        Returns:
            The number of added slots.
        """
        assigned = {*self.executing, *(task_id for queue in self.reserved for task_id in queue)}
        self.waiting = tuple(task_id for task_id in self.waiting if task_id in assigned)
        needed = self.node.slots + sum(task_id in self.waiting for task_id in self.executing)
        while len(self.executing) > needed and self.executing[-1] is None and not self.reserved[-1]:
            self.executing.pop()
            self.reserved.pop()
        while len(self.executing) < needed:
            self.executing.append(None)
            self.reserved.append([])
        # Keep the times of removed slots: if one is added again, its next attempt must begin after the last one.
        self.ended_at_ms += [0] * (needed - len(self.ended_at_ms))
        return len(self.executing) - self.node.slots
