"""Reservations: a task gets a slot on which another task still runs, and starts when that task ends.

This module decides which tasks get a reservation, on which slot, and when the reservation is withdrawn. It is part of
the planner: nothing here is in the log.

A reservation saves two log round trips between the end of one task and the start of the next. In return, the task
cannot start on another slot that becomes free earlier. So reservations are made only where the wait is short: after
tasks of kinds that have been short so far. A reservation is withdrawn if the wait is longer than expected or another
slot is idle.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet

from raftd.scheduler.planning.missing_modules import MissingModules
from raftd.scheduler.state.capacity import can_run
from raftd.scheduler.state.commands import MarkStopping
from raftd.scheduler.state.indexes import OrderedKeys, TaskClass, classify
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, Node, StopReason, Task
from raftd.scheduler.state.replicated import State, prefetched_on
from raftd.scheduler.state.replies import (
    Assigned,
    Effect,
    NodeChanged,
    SlotFreed,
    StopRequested,
    TaskChanged,
    WaitingChanged,
)

MAX_WAIT_US = 200_000
"""The maximum expected wait of a reserved task.

The leader reserves an occupied slot for further tasks until their expected wait reaches this value. It adds more tasks
when the wait has fallen to half of the value. So it adds many tasks at once if each runs only for a short time.
"""

OVERDUE_MS = 500
"""If a task runs for longer than this, the tasks that are reserved on its slot may move to other slots."""

LATE_MS = 30
"""If a task runs for longer than this, the tasks that are reserved on its slot move to idle slots."""

MIN_RETRACT_WAIT_US = 10_000
"""If a reserved task is expected to wait for less than this, it keeps its slot: moving it would take just as long."""

TASK_SWITCH_US = 300
"""The time between two tasks on one slot, which is added to each run time."""

_MEASURED = (AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT)

Kinds = tuple[str, ...]
"""The task kinds that a node offers."""

SlotEntry = tuple[int, str, int]
"""The expected wait in microseconds, the node name and the slot."""


class RunTimeEstimator:
    """The recent run times of tasks of each kind, as this leader has observed them."""

    def __init__(self) -> None:
        self._estimates_us: dict[str, int] = {}

    def observe(self, task: Task) -> None:
        """Update the run time of the task's kind after its latest attempt has ended."""
        attempt = task.attempts[-1]
        if attempt.outcome not in _MEASURED or not 0 < attempt.started_at_ms <= attempt.ended_at_ms:
            return
        run_us = 1_000 * (attempt.ended_at_ms - attempt.started_at_ms)
        estimate_us = self._estimates_us.get(task.spec.kind, run_us)
        # Increase the estimate quickly and reduce it slowly. If it is too low, a task is reserved on a slot that stays
        # occupied for long. The time that this task then waits is more than several good reservations save.
        weight = 2 if run_us > estimate_us else 8
        self._estimates_us[task.spec.kind] = estimate_us + (run_us - estimate_us) // weight

    def estimate_us(self, kind: str) -> int | None:
        """Return how many microseconds a task of this kind occupies its slot.

        None if this is unknown, or too long to reserve another task on the slot (``MAX_WAIT_US``).
        """
        run_us = self._estimates_us.get(kind)
        return None if run_us is None or run_us > MAX_WAIT_US else run_us + TASK_SWITCH_US


class Prefetcher:
    """The occupied slots on which a further task may be reserved, the one with the shortest wait first.

    A leader uses one object for all plans of its term. Each plan examines only the nodes that have changed since the
    last one, so its cost depends on the number of changes, not on the number of nodes.

    Args:
        names: the nodes that the first plan examines.

    Attributes:
        run_times: recent run times by task kind.
        looks: how often the current plan has looked at a slot.
    """

    def __init__(self, names: Iterable[str] = ()) -> None:
        self.run_times = RunTimeEstimator()
        self._dirty = dict.fromkeys(names)
        self._depths: dict[tuple[str, int], int] = {}
        self._entries: dict[str, tuple[Kinds, list[SlotEntry]]] = {}
        self._ranked: dict[Kinds, OrderedKeys[SlotEntry]] = {}
        # These collections are valid for the current plan only.
        self.probes = 0
        self._excluded: AbstractSet[str] = frozenset()
        self._closed: set[str] = set()
        self._closed_for: set[str] = set()

    def mark_dirty(self, name: str) -> None:
        """Examine this node again in the next plan."""
        self._dirty[name] = None

    def observe(self, effects: Iterable[Effect]) -> None:
        """Record the run times of ended tasks, and which nodes have changed and must be examined in the next plan."""
        for effect in effects:
            match effect:
                case Assigned() | SlotFreed() | StopRequested() | WaitingChanged():
                    self._dirty[effect.node] = None
                case NodeChanged():
                    self._dirty[effect.node.name] = None
                case TaskChanged() if effect.task.attempts:
                    if effect.task.attempts[-1].outcome is not None:
                        self.run_times.observe(effect.task)
                case _:
                    pass

    def begin_plan(
        self,
        state: State,
        in_flight: Mapping[tuple[str, int], list[int]],
        stopping: AbstractSet[int],
        excluded: AbstractSet[str],
        now_ms: int,
    ) -> None:
        """Examine the nodes that have changed, at the start of a plan.

        Args:
            coming: tasks that are being reserved, by node name and slot.
            stopping: tasks that are being asked to stop.
            excluded: names of nodes on which nothing may be placed.
        """
        self._state, self._now_ms = state, now_ms
        self._excluded, self.probes = excluded, 0
        self._closed.clear()
        self._closed_for.clear()
        dirty, self._dirty = self._dirty, {}
        for name in dirty:
            self._drop(name)
            node = state.nodes.get(name)
            if node is None or not node.is_ready:
                continue
            if node.added_slots and node.active_count > node.slots:
                # While a task of this node waited for other tasks, one more task was started here. Now the first one
                # continues, so too many tasks run on this node. One must end before another one can start.
                continue
            entries: list[SlotEntry] = []
            for slot, running_id in enumerate(node.executing):
                if running_id is None or running_id in stopping or running_id in node.waiting:
                    continue
                proposed = in_flight.get((name, slot), ())
                wait_us = self._expected_wait_us(state, node, slot, proposed)
                depth = len(prefetched_on(node, slot)) + len(proposed)
                if wait_us is not None and depth < state.settings.reserve_depth:
                    self._depths[name, slot] = depth
                    entries.append((wait_us, name, slot))
            if entries:
                self._add(node, entries)

    def _expected_wait_us(self, state: State, node: Node, slot: int, proposed: Iterable[int]) -> int | None:
        """Return how long a further task would wait on this slot; None if no task should be reserved there."""
        running = state.tasks[node.executing[slot] or 0]
        attempt = running.attempts[-1]
        if attempt.stopping is not None or attempt.extra_slots:
            return None
        wait_us = 0
        for task_id in (running.id, *prefetched_on(node, slot), *proposed):
            task = state.tasks.get(task_id)
            run_us = None if task is None else self.run_times.estimate_us(task.spec.kind)
            if run_us is None:
                return None
            wait_us += run_us
        return wait_us if wait_us <= MAX_WAIT_US // 2 else None

    def _drop(self, name: str) -> None:
        kinds, entries = self._entries.pop(name, ((), []))
        # ``_ranked`` has no entry for these kinds if no node that offers them has a reservable slot.
        ranked = self._ranked.get(kinds)
        if ranked is None:
            return
        for entry in entries:
            ranked.remove(entry)
            del self._depths[name, entry[2]]
        if not ranked:
            del self._ranked[kinds]

    def open_nodes(self) -> list[Node]:
        """Return the nodes on which the rest of this plan may reserve tasks."""
        if len(self._closed) == len(self._entries):
            return []
        return [self._state.nodes[name] for name in self._entries if name not in self._closed]

    def close(self, names: Iterable[str]) -> None:
        """Do not reserve any more tasks on these nodes until the next plan, so that their slots become free."""
        self._closed.update([name for name in names if name in self._entries])

    def close_for(self, owner: str) -> None:
        """Do not reserve any more tasks of this owner until the next plan."""
        self._closed_for.add(owner)

    def accepts(self, task: Task) -> bool:
        """Return whether a task may be reserved. The others, for example long ones, have to wait for a free slot."""
        return self.run_times.estimate_us(task.spec.kind) is not None and _may_prefetch(task)

    def record_placement(self, name: str, slot: int, task_class: TaskClass) -> None:
        """Allow reservations on a slot on which this plan has just placed a task."""
        state = self._state
        run_us = self.run_times.estimate_us(task_class.kind)
        if run_us is not None and state.settings.reserve_depth:
            self._add(state.nodes[name], [(run_us, name, slot)])
            self._depths[name, slot] = 0
            self._dirty[name] = None

    def take(self, task_class: TaskClass) -> tuple[str, int, int] | None:
        """Choose a slot on which another task still runs, for a task that this object ``accepts``.

        Returns:
            Node name, incarnation and slot; None if the task gets no reservation now.
        """
        run_us = self.run_times.estimate_us(task_class.kind)
        if run_us is None or len(self._closed) == len(self._entries) or task_class.owner in self._closed_for:
            return None
        heads = [
            (entry, kinds)
            for kinds in self._groups(task_class)
            if (entry := self._best_slot(kinds, task_class))
        ]
        if not heads:
            return None
        entry, kinds = min(heads)
        wait_us, name, slot = entry
        node = self._state.nodes[name]
        self._entries[name][1].remove(entry)
        self._ranked[kinds].remove(entry)
        depth = self._depths.pop((name, slot)) + 1
        if wait_us + run_us <= MAX_WAIT_US and depth < self._state.settings.reserve_depth:
            self._add(node, [(wait_us + run_us, name, slot)])
            self._depths[name, slot] = depth
        # The leader may drop this reservation without proposing it. Then the slot is still reservable, but no change of
        # the state shows that. So examine the node again in the next plan.
        self._dirty[name] = None
        return name, node.incarnation, slot

    def _add(self, node: Node, entries: list[SlotEntry]) -> None:
        self._entries.setdefault(node.name, (node.kinds, []))[1].extend(entries)
        ranked = self._ranked.setdefault(node.kinds, OrderedKeys())
        for entry in entries:
            ranked.add(entry)

    def _groups(self, task_class: TaskClass) -> list[Kinds]:
        return [kinds for kinds in self._ranked if task_class.kind in kinds]

    def _best_slot(self, kinds: Kinds, task_class: TaskClass) -> SlotEntry | None:
        state, best, overdue = self._state, None, []
        for entry in self._ranked[kinds]:
            _, name, slot = entry
            node = state.nodes[name]
            self.probes += 1
            if _is_overdue(state, node, slot, self._now_ms):
                overdue.append(entry)
            elif (
                name not in self._excluded
                and name not in self._closed
                and can_run(node, task_class, self._now_ms)
            ):
                best = entry
                break
        # A slot stays overdue until its node changes, and then ``begin_plan`` examines it again. If the leader is late,
        # all slots seem overdue: it must not look at them again for each task.
        for entry in overdue:
            self._ranked[kinds].remove(entry)
            self._entries[entry[1]][1].remove(entry)
            del self._depths[entry[1:]]
        return best


def _may_prefetch(task: Task) -> bool:
    """Return whether a task may be reserved, which means that it waits on a node for one busy slot.

    A task that needs more than a slot cannot wait for just that. A task that may have started before is not reserved
    either. The reason: if a node is lost, this does not count as a crash of its reserved tasks, because the leader does
    not know that they have started. But one of them may have started and killed the node. If this task were reserved
    each time, it could kill one node after the other, and never reach its crash limit.
    """
    return (
        task.spec.slots == 1
        and task.spec.needs is None
        and (all(attempt.outcome is AttemptOutcome.WITHDRAWN for attempt in task.attempts))
    )


def _is_overdue(state: State, node: Node, slot: int, now_ms: int) -> bool:
    running_id = node.executing[slot]
    return (
        running_id is not None and now_ms - state.tasks[running_id].attempts[-1].occupied_at_ms > OVERDUE_MS
    )


def plan_retractions(
    state: State,
    run_times: RunTimeEstimator,
    stopping: AbstractSet[int],
    excluded: AbstractSet[str],
    now_ms: int,
    missing: MissingModules,
) -> Iterator[MarkStopping]:
    """Yield commands that withdraw reserved tasks which should not wait any longer.

    A task is withdrawn if the task that runs on its slot takes too long. It is also withdrawn if it would wait long
    although another slot is idle and could run it now, and no pending task needs that slot.

    This function skips nodes that accept no new attempts. ``planner._drains`` withdraws their reserved tasks.

    Args:
        stopping: tasks that are being asked to stop.
        excluded: names of nodes on which nothing may be placed.
    """
    idle: dict[TaskClass, int] = {}
    for name in state.indexes.prefetching:
        node = state.nodes[name]
        if node.eligibility is not Eligibility.READY:
            continue
        for slot, queued in enumerate(node.reserved):
            if not queued:
                continue
            running = state.tasks[node.executing[slot] or 0]
            stalled = running.attempts[-1].stopping is not None or _is_overdue(state, node, slot, now_ms)
            if not stalled and not state.indexes.free:
                continue  # no other slot is idle
            # A task that has run for long will probably need as long again.
            elapsed_ms = now_ms - running.attempts[-1].occupied_at_ms
            wait_us = 1_000 * elapsed_ms if elapsed_ms > LATE_MS else 0
            for ahead, task_id in zip((running.id, *queued), queued, strict=False):
                wait_us += run_times.estimate_us(state.tasks[ahead].spec.kind) or MAX_WAIT_US
                task = state.tasks[task_id]
                attempt = task.attempts[-1]
                if attempt.stopping is not None or task_id in stopping:
                    continue
                task_class = classify(task.spec)
                if not stalled:
                    if wait_us <= MIN_RETRACT_WAIT_US or task_class in state.indexes.queue:
                        continue
                    if task_class not in idle:
                        idle[task_class] = _idle_slots(
                            state, missing.restrict(state, task_class, now_ms), excluded, now_ms
                        )
                    if not idle[task_class]:
                        continue
                    idle[task_class] -= 1
                yield MarkStopping(task_id, attempt.number, attempt.token, StopReason.WITHDRAWN)


def _idle_slots(state: State, task_class: TaskClass, excluded: AbstractSet[str], now_ms: int) -> int:
    return sum(
        state.nodes[name].slots_free
        for kinds, ranked in state.indexes.free.items()
        if task_class.kind in kinds
        for _, name in ranked
        if name not in excluded and can_run(state.nodes[name], task_class, now_ms)
    )
