"""Prefetching: queue a task on a busy slot, so that it starts as soon as its predecessor finishes.

This module decides which tasks to prefetch, to which slot, and when to retract them. Its state is leader-local.

Prefetching saves two commit round trips between consecutive tasks, at the risk of head-of-line blocking: the task
cannot use another slot that frees up sooner. Tasks are therefore prefetched only behind kinds that have been short so
far, and are retracted if the wait exceeds expectations or another slot is idle.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet

from raftd.scheduler.planning.exclusions import Exclusions
from raftd.scheduler.planning.throttle import covering, find_throttles
from raftd.scheduler.state.capacity import can_run
from raftd.scheduler.state.commands import MarkStopping
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, Node, StopReason, Task
from raftd.scheduler.state.ordered_keys import OrderedKeys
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
from raftd.scheduler.state.task_class import TaskClass, classify
from raftd.spec.file_names import PROJECT

MAX_WAIT_US = 200_000
"""Maximum expected wait for a prefetched task.

This is a high watermark: the leader fills a slot up to it, and refills once the wait has dropped to half. Very short
tasks are thus sent in large batches.
"""

OVERDUE_MS = 500
"""Once a task has run this long, the tasks prefetched behind it are retracted unconditionally."""

LATE_MS = 30
"""Once a task has run this long, the tasks prefetched behind it move to idle slots, if there are any."""

MIN_RETRACT_WAIT_US = 10_000
"""A prefetched task with a shorter expected wait stays put, because moving it would take just as long."""

TASK_SWITCH_US = 300
"""The gap between consecutive tasks on a slot, added to every run time estimate."""

_SAMPLED_OUTCOMES = (AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT)

Kinds = tuple[str, ...]
"""The task kinds that a node offers."""

SlotEntry = tuple[int, str, int]
"""Expected wait in microseconds, node name and slot."""


class RunTimeEstimator:
    """An exponentially weighted moving average of the run times that this leader has observed, per task kind."""

    def __init__(self) -> None:
        self._estimates_us: dict[str, int] = {}

    def observe(self, task: Task) -> None:
        """Update the estimate from a task's just-finished attempt."""
        attempt = task.attempts[-1]
        if (
            attempt.outcome not in _SAMPLED_OUTCOMES
            or not 0 < attempt.started_at_ms <= attempt.finished_at_ms
        ):
            return
        run_us = 1_000 * (attempt.finished_at_ms - attempt.started_at_ms)
        estimate_us = self._estimates_us.get(task.spec.kind, run_us)
        # Rise quickly and decay slowly. An underestimate strands a task behind a long one, which costs more than
        # several good prefetches save.
        weight = 2 if run_us > estimate_us else 8
        self._estimates_us[task.spec.kind] = estimate_us + (run_us - estimate_us) // weight

    def estimate_us(self, kind: str) -> int | None:
        """Return how long a task of this kind occupies a slot, or None if unknown or above ``MAX_WAIT_US``."""
        run_us = self._estimates_us.get(kind)
        return None if run_us is None or run_us > MAX_WAIT_US else run_us + TASK_SWITCH_US


class Prefetcher:
    """Tracks the busy slots that can accept a prefetched task, ordered by expected wait.

    One instance lives for a leader's whole term. Each plan rescans only the dirty nodes, so its cost scales with the
    number of changes rather than the cluster size.

    Args:
        names: the nodes that are initially dirty.

    Attributes:
        run_times: run time estimates by task kind.
        probes: the number of slots checked in the current plan.
    """

    def __init__(self, names: Iterable[str] = ()) -> None:
        self.run_times = RunTimeEstimator()
        self._dirty = dict.fromkeys(names)
        self._depths: dict[tuple[str, int], int] = {}
        self._entries: dict[str, tuple[Kinds, list[SlotEntry]]] = {}
        self._ranked: dict[Kinds, OrderedKeys[SlotEntry]] = {}
        # Per-plan state, reset by ``begin_plan``.
        self.probes = 0
        self._excluded: AbstractSet[str] = frozenset()
        self._closed: set[str] = set()
        self._closed_for: set[str] = set()

    def mark_dirty(self, name: str) -> None:
        """Rescan a node in the next plan."""
        self._dirty[name] = None

    def observe(self, effects: Iterable[Effect]) -> None:
        """Update the run time estimates and the dirty nodes from applied effects."""
        for effect in effects:
            match effect:
                case Assigned() | SlotFreed() | StopRequested() | WaitingChanged():
                    self._dirty[effect.node] = None
                case NodeChanged():
                    self._dirty[effect.node.name] = None
                case TaskChanged() if effect.task.attempts_since_retry:
                    if effect.task.attempts[-1].outcome is not None:
                        self.run_times.observe(effect.task)

    def begin_plan(
        self,
        state: State,
        in_flight: Mapping[tuple[str, int], list[int]],
        stopping: AbstractSet[int],
        excluded: AbstractSet[str],
        now_ms: int,
    ) -> None:
        """Reset the per-plan state and rescan the dirty nodes.

        Args:
            in_flight: tasks being prefetched, by node name and slot.
            stopping: tasks with in-flight stop requests.
            excluded: names of nodes that must receive no tasks.
        """
        self._state, self._now_ms = state, now_ms
        self._excluded, self.probes = excluded, 0
        self._closed.clear()
        self._closed_for.clear()
        dirty, self._dirty = self._dirty, {}
        for name in dirty:
            self._remove_node(name)
            node = state.nodes.get(name)
            if node is None or not node.is_ready:
                continue
            if node.added_slots and node.active_count > node.slots:
                # The node is oversubscribed: a waiting task resumed after another was started in its place. One must
                # finish before the next can start.
                continue
            entries: list[SlotEntry] = []
            for slot, running_id in enumerate(node.executing):
                if running_id is None or running_id in stopping or running_id in node.waiting:
                    continue
                proposed = in_flight.get((name, slot), ())
                wait_us = self._expected_wait_us(state, node, slot, proposed)
                depth = len(prefetched_on(node, slot)) + len(proposed)
                if wait_us is not None and depth < state.settings.prefetch_depth:
                    self._depths[name, slot] = depth
                    entries.append((wait_us, name, slot))
            if entries:
                self._add_slots(node, entries)

    def _expected_wait_us(self, state: State, node: Node, slot: int, proposed: Iterable[int]) -> int | None:
        """Return how long one more task would wait on a slot, or None if nothing should be prefetched there."""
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

    def _remove_node(self, name: str) -> None:
        kinds, entries = self._entries.pop(name, ((), []))
        # The group is absent if none of its nodes has a slot open for prefetching.
        ranked = self._ranked.get(kinds)
        if ranked is None:
            return
        for entry in entries:
            ranked.remove(entry)
            del self._depths[name, entry[2]]
        if not ranked:
            del self._ranked[kinds]

    def open_nodes(self) -> list[Node]:
        """Return the nodes that are still open for prefetching in this plan."""
        if len(self._closed) == len(self._entries):
            return []
        return [self._state.nodes[name] for name in self._entries if name not in self._closed]

    def close(self, names: Iterable[str]) -> None:
        """Stop prefetching to these nodes for the rest of the plan, so that their slots can drain."""
        self._closed.update([name for name in names if name in self._entries])

    def close_for_owner(self, owner: str) -> None:
        """Stop prefetching an owner's tasks for the rest of the plan."""
        self._closed_for.add(owner)

    def accepts(self, task: Task) -> bool:
        """Return whether a task is eligible for prefetching. Others, such as long tasks, wait for a free slot."""
        return self.run_times.estimate_us(task.spec.kind) is not None and _may_prefetch(task)

    def record_placement(self, name: str, slot: int, task_class: TaskClass) -> None:
        """Allow prefetching behind a task that this plan has just placed."""
        state = self._state
        run_us = self.run_times.estimate_us(task_class.kind)
        if run_us is not None and state.settings.prefetch_depth:
            self._add_slots(state.nodes[name], [(run_us, name, slot)])
            self._depths[name, slot] = 0
            self._dirty[name] = None

    def allocate(self, task_class: TaskClass) -> tuple[str, int, int] | None:
        """Allocate the busy slot with the shortest wait for an eligible task (see ``accepts``).

        Returns:
            Node name, incarnation and slot, or None if the task cannot be prefetched now.
        """
        run_us = self.run_times.estimate_us(task_class.kind)
        if run_us is None or len(self._closed) == len(self._entries) or task_class.owner in self._closed_for:
            return None
        heads = [
            (entry, kinds)
            for kinds in self._ranked
            if task_class.kind in kinds and (entry := self._best_slot(kinds, task_class))
        ]
        if not heads:
            return None
        entry, kinds = min(heads)
        wait_us, name, slot = entry
        node = self._state.nodes[name]
        self._entries[name][1].remove(entry)
        self._ranked[kinds].remove(entry)
        depth = self._depths.pop((name, slot)) + 1
        if wait_us + run_us <= MAX_WAIT_US and depth < self._state.settings.prefetch_depth:
            self._add_slots(node, [(wait_us + run_us, name, slot)])
            self._depths[name, slot] = depth
        # The leader may drop this command without proposing it. No effect would then show that the slot is still open,
        # so force a rescan.
        self._dirty[name] = None
        return name, node.incarnation, slot

    def _add_slots(self, node: Node, entries: list[SlotEntry]) -> None:
        self._entries.setdefault(node.name, (node.kinds, []))[1].extend(entries)
        ranked = self._ranked.setdefault(node.kinds, OrderedKeys())
        for entry in entries:
            ranked.add(entry)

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
        # Drop overdue slots until their node changes and ``begin_plan`` rescans it. To a lagging leader every slot
        # looks overdue, and it must not probe them all again for each task.
        for entry in overdue:
            self._ranked[kinds].remove(entry)
            self._entries[entry[1]][1].remove(entry)
            del self._depths[entry[1:]]
        return best


def _may_prefetch(task: Task) -> bool:
    """Return whether a task can safely be prefetched.

    It must need exactly one slot and no other resources, and must have had no chance to start before. Node loss is not
    charged as a crash to prefetched tasks, because the leader does not know that they started. A poison task that was
    prefetched every time could thus kill node after node without ever reaching its crash limit.

    Nor may it be a program with a project: a retry can replace that only until a node has received the task.
    """
    return (
        task.spec.slots == 1
        and task.spec.resources is None
        and (task.spec.kind != "shell" or all(name != PROJECT for name, _ in task.spec.files))
        and (all(attempt.outcome is AttemptOutcome.RETRACTED for attempt in task.attempts_since_retry))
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
    exclusions: Exclusions,
) -> Iterator[MarkStopping]:
    """Yield commands that retract prefetched tasks that are better off elsewhere.

    A task is retracted if its slot's running task is overdue or stopping, or if it faces a long wait while a suitable
    slot is idle and no queued task needs that slot. It is also retracted from a node on which its workload keeps
    failing or is throttled. Cordoned and draining nodes are left to ``planner._plan_drains``.

    Args:
        stopping: tasks with in-flight stop requests.
        excluded: names of nodes that must receive no tasks.
    """
    idle_slots: dict[TaskClass, int] = {}
    throttles = find_throttles(state, excluded, now_ms)
    for name in state.indexes.prefetching:
        node = state.nodes[name]
        if node.eligibility is not Eligibility.READY:
            continue
        for slot, queued in enumerate(node.prefetched):
            if not queued:
                continue
            running = state.tasks[node.executing[slot] or 0]
            stalled = running.attempts[-1].stopping is not None or _is_overdue(state, node, slot, now_ms)
            must_check = stalled or name in throttles
            if not must_check and not state.indexes.free and name not in exclusions.last_resorts(running):
                continue  # no other slot is idle
            # Assume that a late task will run as long again.
            elapsed_ms = now_ms - running.attempts[-1].occupied_at_ms
            wait_us = 1_000 * elapsed_ms if elapsed_ms > LATE_MS else 0
            for previous_id, task_id in zip((running.id, *queued), queued, strict=False):
                wait_us += run_times.estimate_us(state.tasks[previous_id].spec.kind) or MAX_WAIT_US
                task = state.tasks[task_id]
                attempt = task.attempts[-1]
                if attempt.stopping is not None or task_id in stopping:
                    continue
                task_class = classify(task.spec)
                restricted, prefetchable = exclusions.restrict(state, task, task_class, excluded, now_ms)
                throttled = covering(throttles, task)
                if not stalled and name not in prefetchable.avoided and name not in throttled:
                    if wait_us <= MIN_RETRACT_WAIT_US or task_class in state.indexes.queue:
                        continue
                    restricted = restricted.avoiding(throttled.keys())
                    if restricted not in idle_slots:
                        idle_slots[restricted] = _count_idle_slots(state, restricted, excluded, now_ms)
                    if not idle_slots[restricted]:
                        continue
                    idle_slots[restricted] -= 1
                yield MarkStopping(task_id, attempt.number, attempt.token, StopReason.RETRACTED)


def _count_idle_slots(state: State, task_class: TaskClass, excluded: AbstractSet[str], now_ms: int) -> int:
    return sum(
        state.nodes[name].slots_free
        for kinds, ranked in state.indexes.free.items()
        if task_class.kind in kinds
        for _, name in ranked
        if name not in excluded and can_run(state.nodes[name], task_class, now_ms)
    )
