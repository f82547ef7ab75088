"""Node feasibility checks, and memory and GPU accounting.

Nodes advertise memory and GPUs through labels (``resources``). Free capacity is derived rather than stored: the
advertised total minus the running attempts' allocations. The state machine, the planner and ``explain`` share this
code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache

from raftd.base.durations import format_duration
from raftd.errors import InvalidRequest
from raftd.scheduler.state.model import Eligibility, Health, Node
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import TaskClass
from raftd.spec.resources import (
    GPUS_LABEL,
    MEMORY_LABEL,
    PYTHON_LABEL,
    WHOLE_GPU,
    Resources,
    format_memory,
    format_memory_request,
    parse_gpus,
    parse_memory_mib,
)


class FreeCapacity:
    """A node's unallocated memory and GPUs, initially its total capacity.

    Amounts can go negative, for example when an operator lowers a label while tasks are running.

    Attributes:
        gpus: free milli-GPUs by GPU name, in label order.
    """

    __slots__ = ("gpus", "memory_mib")

    def __init__(self, node: Node) -> None:
        self.memory_mib, names = total_capacity(node)
        self.gpus = dict.fromkeys(names, WHOLE_GPU)

    @property
    def milli_gpus(self) -> int:
        """Free milli-GPUs, summed over all GPUs."""
        return sum([max(free, 0) for free in self.gpus.values()])

    def try_fit(self, resources: Resources, position: int = 0) -> tuple[str, ...] | None:
        """Return ``best_gpus`` for a request, or None if there is not enough free memory or GPU capacity."""
        if resources.reserved_mib > max(self.memory_mib, 0):
            return None
        if not resources.milli_gpus:
            return ()
        gpus = self.best_gpus(resources, position)
        return gpus if self.free_share(gpus, resources) == resources.milli_gpus else None

    def best_gpus(self, resources: Resources, position: int = 0) -> tuple[str, ...]:
        """Choose GPUs for a request by best fit, whether or not they are free.

        The fullest GPUs that fit come first, which keeps whole GPUs free, followed by those with the smallest deficit.

        Args:
            position: how many such tasks fit in the preceding slots. Breaks ties so that a slot tends to be allocated
                the same GPUs again and can reuse its warm interpreter.
        """
        share, names = _per_gpu_share(resources), list(self.gpus)
        start = position * resources.milli_gpus // WHOLE_GPU % max(len(names), 1)
        order = sorted(
            names[start:] + names[:start],
            key=lambda name: (self.gpus[name] < share, abs(self.gpus[name] - share)),
        )
        return tuple(order[: _gpu_count(resources)])

    def free_share(self, gpus: Iterable[str], resources: Resources) -> int:
        """Return how many of the requested milli-GPUs are available on ``gpus``."""
        return sum([min(max(self.gpus[name], 0), _per_gpu_share(resources)) for name in gpus])

    def allocate(self, resources: Resources, gpus: Iterable[str] | None = None) -> None:
        """Allocate a request on ``gpus``, which default to ``best_gpus``."""
        self.memory_mib -= resources.reserved_mib
        for name in self.best_gpus(resources) if gpus is None else gpus:
            if name in self.gpus:  # it may have been removed from the label
                self.gpus[name] -= _per_gpu_share(resources)


def _per_gpu_share(resources: Resources) -> int:
    """Return the milli-GPUs requested on each GPU."""
    return min(resources.milli_gpus, WHOLE_GPU)


def _gpu_count(resources: Resources) -> int:
    return -(-resources.milli_gpus // WHOLE_GPU)


def free_capacity(state: State, node: Node, task_ids: Iterable[int | None] | None = None) -> FreeCapacity:
    """Return a node's capacity minus the allocations of ``task_ids``, which default to its running tasks."""
    capacity = FreeCapacity(node)
    for task_id in dict.fromkeys(node.executing if task_ids is None else task_ids):
        if task_id is not None and (task := state.tasks[task_id]).spec.resources is not None:
            capacity.allocate(task.spec.resources, task.attempts[-1].gpus)
    return capacity


def filter_waiting(state: State, task_ids: Iterable[int]) -> list[int]:
    """Select the running tasks that are blocked on other tasks. They still hold their memory, GPUs and limits."""
    return [tid for tid in task_ids if tid in state.nodes[state.tasks[tid].attempts[-1].node].waiting]


def total_capacity(node: Node) -> tuple[int, tuple[str, ...]]:
    """Return a node's advertised memory in MiB and its GPU names."""
    return _parse_capacity(node.labels + node.operator_labels)


@lru_cache(maxsize=4_096)
def _parse_capacity(labels: tuple[tuple[str, str], ...]) -> tuple[int, tuple[str, ...]]:
    # Workers can register with arbitrary label values. Treat a malformed value as zero capacity.
    values, memory_mib = dict(labels), 0
    gpus: tuple[str, ...] = ()
    with suppress(InvalidRequest):
        memory_mib = parse_memory_mib(values.get(MEMORY_LABEL, "0M"))
    with suppress(InvalidRequest):
        gpus = parse_gpus(values.get(GPUS_LABEL, ""))
    return memory_mib, gpus


def python_version(node: Node) -> str:
    """Return a node's Python version; empty for a worker that a pool has yet to start."""
    return dict(node.labels + node.operator_labels).get(PYTHON_LABEL, "")


def python_mismatch(state: State, version: str, is_suitable: Callable[[Node], bool]) -> str:
    """List the suitable nodes' Python versions, as in ``3.11 (n1, n2)``; empty if any of them has ``version``.

    Falls back to all nodes if none is suitable.
    """
    suitable: dict[str, list[str]] = {}
    fallback: dict[str, list[str]] = {}
    for node in state.nodes.values():
        (suitable if is_suitable(node) else fallback).setdefault(python_version(node) or version, []).append(
            node.name
        )
        if version in suitable:
            return ""
    versions = suitable or fallback
    if version in versions:
        return ""
    return " and ".join(
        f"{python} ({', '.join(sorted(names)[:3])}{', ...' if len(names) > 3 else ''})"
        for python, names in sorted(versions.items())
    )


def can_run(node: Node, task_class: TaskClass, now_ms: int) -> bool:
    """Return whether a node, if idle, could start a task of this class at cluster time ``now_ms``."""
    return not any(unfit_reasons(node, task_class, now_ms))


def early_stop_ms(node: Node, task_class: TaskClass) -> int:
    """Return how long before its time limit a worker stops a task of this class; 0 if the task runs until then.

    That is the task's grace period, but at most half of the worker's lifetime, so that the task makes progress. A task
    with a run timeout is exempt, because it is placed only where both its timeout and its grace period fit.

    The leader decides this, because its planner would otherwise assign tasks that the worker refuses.
    """
    return 0 if task_class.time_ms else min(task_class.grace_ms, node.lifetime_ms // 2)


def is_past_stop_time(node: Node, task_class: TaskClass, now_ms: int) -> bool:
    """Return whether a worker is so close to its time limit that it has stopped the tasks of this class."""
    early_ms = early_stop_ms(node, task_class)
    return early_ms > 0 and now_ms >= node.expires_at_ms - early_ms


def describe_memory_request(resources: Resources, available_mib: int) -> str:
    """Describe a request that does not fit. Mention the rounding only if it is the cause."""
    text = f"{format_memory_request(resources.memory_mib)} requested"
    if resources.memory_mib <= available_mib:
        text += f" (rounded up to {format_memory(resources.reserved_mib)})"
    return text


def unfit_reasons(node: Node, task_class: TaskClass, now_ms: int) -> Iterator[str]:
    """Yield each reason why a node could not run a task of this class even when idle."""
    if node.health is not Health.UP:
        yield f"node is {node.health_status}"
    elif task_class.time_ms and 0 < node.expires_at_ms < now_ms + task_class.time_ms:
        remaining, needed = format_duration(node.expires_at_ms - now_ms), format_duration(task_class.time_ms)
        yield f"time limit expires in {remaining}, but the run timeout and grace period require {needed}"
    elif task_class.grace_ms and is_past_stop_time(node, task_class, now_ms):
        remaining = format_duration(max(0, node.expires_at_ms - now_ms))
        yield f"time limit expires in {remaining}, within the grace period of {format_duration(task_class.grace_ms)}"
    if node.eligibility is not Eligibility.READY:
        yield f"node is {node.eligibility.name.lower()}"
    if task_class.kind not in node.kinds:
        yield f"does not offer tasks of kind {task_class.kind}"
    if task_class.python and python_version(node) not in (task_class.python, ""):
        yield f"has Python {python_version(node)}, not {task_class.python}"
    if node.name in task_class.avoided:
        yield "temporarily excluded: this job or program failed there, or a module was missing"
    if task_class.require:
        yield from _label_mismatches(node, task_class)
    if node.slots < task_class.slots:
        yield _format_shortfall("slot", node.slots, task_class.slots)
    if task_class.resources is not None:
        (memory_mib, gpus), resources = total_capacity(node), task_class.resources
        if memory_mib < resources.reserved_mib:
            reason = (
                f"has {format_memory(memory_mib)} of memory, {describe_memory_request(resources, memory_mib)}"
            )
            yield reason if memory_mib else "offers no memory"
        if len(gpus) < _gpu_count(resources):
            yield _format_shortfall("GPU", len(gpus), _gpu_count(resources))


def _label_mismatches(node: Node, task_class: TaskClass) -> Iterator[str]:
    labels = dict(node.all_labels)
    for name, value in task_class.require:
        if name not in labels:
            yield f"label {name}={value} is missing"
        elif labels[name] != value:
            yield f"label {name} is {labels[name]}, not {value}"


def _format_shortfall(noun: str, count: int, needed: int) -> str:
    unit = noun if count == 1 else f"{noun}s"
    return f"has {count} {unit}, {needed} requested" if count else f"has no {unit}"
