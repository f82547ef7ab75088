"""The autoscaling signal for ``raftctl pool``: the runnable backlog, and how many more workers it would fill.

Tasks held back by a dependency, a delay or their job's concurrency limit do not count. Neither do unmaterialized array
tasks, which are waiting for an earlier task to finish rather than for a slot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import islice

from msgspec import Struct

from raftd.errors import InvalidRequest
from raftd.scheduler.planning.planner import due_tasks
from raftd.scheduler.rules.guards import MAX_KINDS
from raftd.scheduler.state.capacity import FreeCapacity, is_past_stop_time, unfit_reasons
from raftd.scheduler.state.indexes import key_task_id
from raftd.scheduler.state.model import Eligibility, Health, Node, NodeRole, TaskId
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import TaskClass
from raftd.spec.limits import MAX_LABELS, MAX_SLOTS
from raftd.spec.resources import Resources, check_labels

MAX_WORKERS = 32
"""Cap on the estimate, because computing it blocks the node. Pools request only a few workers at a time anyway."""

STARTUP_MS = 60_000
"""Startup time deducted from the time limit. Without it, a pool could keep starting workers too short-lived to use."""

MAX_CLASSES = 1_000
"""Maximum classes listed in a response. Unlisted classes still count towards the estimate."""


class WorkerOffer(Struct, frozen=True):
    """A prospective worker; see ``GetDemandRequest`` in scheduler.proto."""

    slots: int
    labels: tuple[tuple[str, str], ...] = ()
    kinds: tuple[str, ...] = ()
    time_limit_ms: int = 0


class ClassBacklog(Struct, frozen=True):
    """One task class's backlog: a sample task, and any reasons why the worker cannot run it."""

    task_id: TaskId
    reasons: tuple[str, ...]


class Demand(Struct, frozen=True):
    """The backlog, the number of workers it would fill, and the existing workers that are past its stop times."""

    classes: tuple[ClassBacklog, ...]
    workers: int
    expiring_workers: tuple[str, ...] = ()


def estimate_demand(state: State, offer: WorkerOffer, now_ms: int) -> Demand:
    """Estimate demand by bin-packing the backlog onto workers that match ``offer``.

    Raises:
        InvalidRequest: the offer's slots, kinds or labels are invalid.
    """
    if offer.slots > MAX_SLOTS or len(offer.kinds) > MAX_KINDS or len(offer.labels) > MAX_LABELS:
        raise InvalidRequest(
            f"a node can have at most {MAX_SLOTS} slots, {MAX_KINDS} kinds and {MAX_LABELS} labels"
        )
    check_labels(offer.labels)
    counts: Counter[TaskClass] = Counter()
    sample_ids: dict[TaskClass, int] = {}
    for queues in (state.indexes.queue, due_tasks(state, now_ms, MAX_WORKERS * offer.slots)):
        for cls, keys in queues.items():
            counts[cls] += len(keys)
            sample_ids.setdefault(cls, key_task_id(next(iter(keys))))
    startup_ms = min(STARTUP_MS, offer.time_limit_ms // 4)
    node = Node(
        name="",
        store_id=0,
        incarnation=0,
        role=NodeRole.WORKER,
        labels=offer.labels,
        kinds=offer.kinds or tuple({cls.kind for cls in counts}),
        address="",
        health=Health.UP,
        eligibility=Eligibility.READY,
        executing=(None,) * offer.slots,
        expires_at_ms=offer.time_limit_ms and now_ms + offer.time_limit_ms - startup_ms,
    )
    reasons = {cls: tuple(unfit_reasons(node, cls, now_ms)) for cls in counts}
    classes = (ClassBacklog(sample_ids[cls], reasons[cls]) for cls in counts)
    feasible = {cls: counts[cls] for cls in sorted(counts, key=_pack_order, reverse=True) if not reasons[cls]}
    expiring = _find_expiring_workers(state, feasible, now_ms)
    headroom = {name: limit.headroom for name, limit in state.indexes.limits.items()}
    workers = 0
    while workers < MAX_WORKERS and _pack_node(node, feasible, headroom):
        workers += 1
    return Demand(tuple(islice(classes, MAX_CLASSES)), workers, expiring)


def _find_expiring_workers(state: State, classes: Iterable[TaskClass], now_ms: int) -> tuple[str, ...]:
    """Return the workers that are past the stop time of one of the classes."""
    earliest = max((cls for cls in classes if not cls.time_ms), key=lambda cls: cls.grace_ms, default=None)
    if earliest is None:
        return ()
    return tuple(name for name, node in state.nodes.items() if is_past_stop_time(node, earliest, now_ms))


def _pack_order(cls: TaskClass) -> tuple[int, int, int]:
    """Return the size key for packing largest first, so that small tasks fill the gaps."""
    resources = cls.resources or Resources()
    return resources.milli_gpus, cls.slots, resources.memory_mib


def _pack_node(node: Node, backlog: dict[TaskClass, int], headroom: dict[str, int]) -> bool:
    """Pack tasks onto an empty node, decrementing ``backlog`` and ``headroom``. Return whether any fit.

    Args:
        headroom: how many more tasks may start under each named limit.
    """
    capacity, free_slots = FreeCapacity(node), node.slots
    for cls in tuple(backlog):
        resources = cls.resources or Resources()
        while (
            cls in backlog
            and cls.slots <= free_slots
            and all(headroom[name] > 0 for name, _ in resources.limits)
            and (gpus := capacity.try_fit(resources)) is not None
        ):
            capacity.allocate(resources, gpus)
            free_slots -= cls.slots
            backlog[cls] -= 1
            if not backlog[cls]:
                del backlog[cls]
            for name, _ in resources.limits:
                headroom[name] -= 1
        if not free_slots:
            break
    return free_slots < node.slots
