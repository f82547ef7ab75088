"""Keeps tasks away from the nodes on whose disks their inputs do not fit.

A node *refuses* an attempt whose inputs do not fit, and then reports its ``DiskSpace`` in its heartbeats. Only such
nodes are tracked. A task needs space there for the blobs that it downloads, and for the copies that it stages.

The estimate can be too low, as under a quota, or when nodes share a disk. Each refusal therefore also pauses the node
for tasks that need at least half as much, with exponential backoff. That bounds the rate of refusals per node.

This state is not replicated. All times are cluster times.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from raftd.scheduler.rules.upstream_files import input_files
from raftd.scheduler.state.attach import AttemptFinished, DiskSpace
from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.model import AttemptOutcome, BlobRecord, Health, Task
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import TaskClass
from raftd.spec.file_names import MAP_INPUT, PROJECT, RUNTIME_ENV, is_upload
from raftd.spec.limits import SMALL_INPUT_BYTES
from raftd.spec.reasons import Reason, ReasonCode

FIRST_PAUSE_MS = 1_000
MAX_PAUSE_MS = 60_000
MAX_OVERHEADS = 1_000
"""Beyond this many per node, the oldest is evicted."""

_EXITS = (AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED)


@dataclass(frozen=True, slots=True)
class _Inputs:
    """The sizes of a task's inputs.

    Attributes:
        file_bytes: the files that are copied, unless the node has reflinks.
        archive_bytes: the archives, which are extracted.
        largest: the largest blob's digest, which identifies the tasks that share an input.
    """

    total_bytes: int
    file_bytes: int
    archive_bytes: int
    largest: str


@dataclass(slots=True)
class _Disk:
    """A node's disk.

    Attributes:
        overheads: how much more than estimated the node needed, by ``_Inputs.largest``. Small files take a block each.
        paused_bytes, until_ms: tasks that need at least this much wait until that time.
    """

    space: DiskSpace = field(default_factory=DiskSpace)
    overheads: dict[str, int] = field(default_factory=dict)
    paused_bytes: int = 0
    until_ms: int = 0
    pause_ms: int = FIRST_PAUSE_MS

    def staged_bytes(self, inputs: _Inputs) -> int:
        file_bytes = 0 if self.space.has_reflinks else inputs.file_bytes
        return file_bytes + inputs.archive_bytes + self.overheads.get(inputs.largest, 0)

    def record_refusal(self, needed_bytes: int, now_ms: int) -> None:
        if now_ms < self.until_ms:  # placed before the pause, or much smaller
            self.paused_bytes = min(self.paused_bytes, needed_bytes // 2)
            return
        self.paused_bytes, self.until_ms = needed_bytes // 2, now_ms + self.pause_ms
        self.pause_ms = min(2 * self.pause_ms, MAX_PAUSE_MS)


def _input_blobs(state: State, task: Task) -> dict[str, BlobRecord]:
    """Return the blobs that a task reads, by name. It reads only a part of a map's input."""
    return {
        name: record
        for name, digest in input_files(task).items()
        if name != RUNTIME_ENV and not name.startswith(MAP_INPUT)
        if (record := state.blobs.get(blob_key(digest)))
    }


def _measure(task: Task, blobs: dict[str, BlobRecord]) -> _Inputs:
    sizes = {name: record.ref.size_bytes for name, record in blobs.items()}
    archive_bytes = sum(size for name, size in sizes.items() if name.endswith("/"))
    file_bytes = sum(size for name, size in sizes.items() if is_upload(name) and not name.endswith("/"))
    copies_files = task.spec.kind == "shell" or PROJECT in blobs  # other tasks read the blobs in place
    largest = blobs[max(sizes, key=sizes.__getitem__)].ref.digest if blobs else ""
    return _Inputs(sum(sizes.values()), file_bytes if copies_files else 0, archive_bytes, largest)


class DiskTable:
    """The disks of the nodes that have recently refused a task.

    Attributes:
        disks: by node name.
        inputs: a cache, by task id.
    """

    def __init__(self) -> None:
        self.disks: dict[str, _Disk] = {}
        self.inputs: dict[int, _Inputs] = {}

    def update(self, name: str, space: DiskSpace | None) -> None:
        """Record a heartbeat's ``disk_space``."""
        if space is not None:
            disk = self.disks.setdefault(name, _Disk())
            if disk.space.capacity_bytes <= 2 * disk.paused_bytes < space.capacity_bytes:
                disk.until_ms = 0  # the space that the refused task lacked has been freed
            disk.space = space
        elif self.disks.pop(name, None):
            self.inputs.clear()

    def observe(self, state: State, reports: Iterable[AttemptFinished], now_ms: int) -> None:
        """Record attempts' results."""
        for report in reports:
            if report.reason is not None and report.reason.code == ReasonCode.NO_DISK_SPACE:
                self._observe(state, report, report.reason, now_ms)
            elif self.disks:
                self._observe(state, report, None, now_ms)

    def _observe(self, state: State, report: AttemptFinished, refusal: Reason | None, now_ms: int) -> None:
        task = state.tasks.get(report.task_id)
        if task is None or (attempt := task.current) is None or attempt.token != report.token:
            return
        disk = self.disks.setdefault(attempt.node, _Disk()) if refusal else self.disks.get(attempt.node)
        if disk is None:
            return
        budget = DiskBudget(self, state, (), now_ms)
        if refusal:
            inputs = budget.inputs(task)
            if (overhead := refusal.size_bytes - disk.staged_bytes(inputs)) > 0:
                disk.overheads[inputs.largest] = disk.overheads.pop(inputs.largest, 0) + overhead
                if len(disk.overheads) > MAX_OVERHEADS:
                    del disk.overheads[next(iter(disk.overheads))]
            disk.record_refusal(budget.needed_bytes(task)[attempt.node], now_ms)
        elif report.outcome in _EXITS and budget.needed_bytes(task)[attempt.node] >= disk.paused_bytes:
            disk.pause_ms, disk.until_ms = FIRST_PAUSE_MS, min(disk.until_ms, now_ms + FIRST_PAUSE_MS)

    def budget(self, state: State, placing: Iterable[tuple[Task, str]], now_ms: int) -> DiskBudget | None:
        """Return the space for one plan, or None if no node is tracked. See ``DiskBudget`` for the arguments."""
        if not self.disks:
            return None
        for name in list(self.disks):
            if name not in state.nodes or state.nodes[name].health is not Health.UP:
                del self.disks[name]
        if not self.disks or len(self.inputs) > 2 * len(state.tasks):
            self.inputs.clear()
        return DiskBudget(self, state, placing, now_ms) if self.disks else None


class DiskBudget:
    """Tracks the disk space that is still available to one plan.

    Args:
        placing: pending tasks with in-flight placements, each with its node name.
    """

    def __init__(
        self, table: DiskTable, state: State, placing: Iterable[tuple[Task, str]], now_ms: int
    ) -> None:
        self._table = table
        self._state = state
        self._now_ms = now_ms
        self._placing = list(placing)
        self._available: dict[str, int] = {}

    def inputs(self, task: Task) -> _Inputs:
        """Return the sizes of a task's inputs, as of the last ``needed_bytes``."""
        cache = self._table.inputs
        if task.id not in cache:
            cache[task.id] = _measure(task, _input_blobs(self._state, task))
        return cache[task.id]

    def needed_bytes(self, task: Task) -> dict[str, int]:
        """Return the space that a task needs on each tracked node."""
        blobs = _input_blobs(self._state, task)
        inputs = self._table.inputs[task.id] = _measure(task, blobs)  # a retry can replace them
        by_locations: Counter[tuple[str, ...]] = Counter()
        for record in {record.ref.digest: record for record in blobs.values()}.values():
            by_locations[record.locations] += record.ref.size_bytes
        return {
            name: disk.staged_bytes(inputs)
            + sum(size for nodes, size in by_locations.items() if name not in nodes)
            for name, disk in self._table.disks.items()
        }

    def capacity_bytes(self, name: str) -> int:
        """Return the space that a tracked node would have if it were idle."""
        return self._table.disks[name].space.capacity_bytes

    def available_bytes(self, name: str) -> int:
        """Return the space on a tracked node that no running or placed task needs."""
        if name not in self._available:
            tasks = [self._state.tasks[task_id] for task_id in self._state.nodes[name].occupants]
            tasks += [task for task, node in self._placing if node == name]
            staged_bytes = sum(self._table.disks[name].staged_bytes(self.inputs(task)) for task in tasks)
            self._available[name] = max(self.capacity_bytes(name) - staged_bytes, 0)
        return self._available[name]

    def fits(self, name: str, needed_bytes: int) -> bool:
        """Return whether a task that needs this much may start on a tracked node now."""
        disk = self._table.disks[name]
        if self._now_ms < disk.until_ms and needed_bytes >= disk.paused_bytes:
            return False
        return needed_bytes <= SMALL_INPUT_BYTES or needed_bytes <= self.available_bytes(name)

    def restrict(
        self, task: Task, startable: TaskClass, prefetchable: TaskClass
    ) -> tuple[TaskClass, TaskClass]:
        """Restrict the classes with which a task is started and prefetched to the nodes that have space for it."""
        needs, nodes = self.needed_bytes(task), self._state.nodes
        full = {name for name, size in needs.items() if not self.fits(name, size)}
        # Prefetched tasks start without the leader, possibly on all slots together.
        tight = {name for name, size in needs.items() if not self.fits(name, size * nodes[name].slots)}
        return startable.avoiding(full), prefetchable.avoiding(full | tight)

    def charge(self, name: str, task: Task) -> None:
        """Subtract the space of a task that is being placed on a node."""
        if disk := self._table.disks.get(name):
            self._available[name] = max(self.available_bytes(name) - disk.staged_bytes(self.inputs(task)), 0)

    def larger_than(self, blocked: Task) -> Callable[[int], bool]:
        """Return a cheap test for the ids of tasks that need not be tried, because this one did not fit."""
        cache = self._table.inputs
        largest_bytes = max(SMALL_INPUT_BYTES, *map(self.available_bytes, self._table.disks))
        min_bytes = min(self.inputs(blocked).total_bytes, largest_bytes + 1)
        return lambda task_id: task_id in cache and cache[task_id].total_bytes >= min_bytes
