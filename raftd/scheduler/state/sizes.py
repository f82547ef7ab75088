"""Size accounting for unfinished tasks (``InputSizes``) and finished tasks (``FinishedSizes``).

Both use ``canonical_bytes``, so new fields are counted automatically. Totals depend only on the records, not on the
version or the order of updates: a node restored from a snapshot must reject and evict the same tasks as its peers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Literal

from msgspec.structs import replace

from raftd.scheduler.state.model import Task, TaskSpec
from raftd.scheduler.state.released_formats import canonical_bytes, task_sizer
from raftd.spec.arrays import ArrayRange, Value
from raftd.spec.encoding import encoded_bytes
from raftd.spec.limits import INLINE_PAYLOAD_BYTES

_get_spec = attrgetter("spec")
_without_spec = partial(replace, spec=TaskSpec(""))

_EXEMPT_STRINGS = 100
_STRING_BYTES = 64


def _overhead_bytes(spec: TaskSpec) -> int:
    """Estimate object overhead for specs with many strings: ``"ab"`` takes 3 bytes encoded, but 60 in memory."""
    count = len(spec.args) + 3 * len(spec.env)
    return _STRING_BYTES * (count - _EXEMPT_STRINGS) if count > _EXEMPT_STRINGS else 0


class _SharedSpecs(dict[tuple[int | None, TaskSpec], int]):
    """Reference counts by (job id, spec), so that a spec shared by array tasks is charged only once.

    An array can have several specs, for example after one of its tasks is reprioritized.
    """

    def count(self, job_id: int | None, spec: TaskSpec, delta: int) -> bool:
        """Adjust a reference count. Return whether it changed from or to zero."""
        refs = self.pop((job_id, spec), 0)
        if refs + delta:
            self[job_id, spec] = refs + delta
        return not refs or not refs + delta


class InputSizes:
    """The total size of unfinished tasks' specs and parameter values.

    Attributes:
        memory_bytes: bytes held in memory on every node, including unfinished jobs (``Job.size_bytes``).
        blob_bytes: bytes in offloaded payloads.
        digests: reference counts for input blobs.
    """

    __slots__ = ("_refs", "blob_bytes", "digests", "memory_bytes")

    def __init__(self) -> None:
        self.memory_bytes = self.blob_bytes = 0
        self.digests: dict[str, int] = {}
        self._refs = _SharedSpecs()

    def count(self, task: Task, sign: Literal[1, -1]) -> None:
        """Add a new task's inputs, or subtract a finished task's."""
        if task.values:
            self.memory_bytes += sign * canonical_bytes(task.values)
        self._count_digests(task.spec, sign)
        if task.job_id is None or task.array_index is None or self._refs.count(task.job_id, task.spec, sign):
            self._count_specs((task.spec,), sign)

    def add_similar(self, tasks: Sequence[Task], common: TaskSpec) -> None:
        """Add inputs in bulk, for ``State.add_similar``. Of their blobs, only those of ``common`` are counted."""
        first, specs = tasks[0], list(map(_get_spec, tasks))
        self.memory_bytes += canonical_bytes(*[task.values for task in tasks if task.values])
        self._count_digests(common, len(tasks))
        if first.job_id is not None and first.array_index is not None:
            specs = [spec for spec, n in Counter(specs).items() if self._refs.count(first.job_id, spec, n)]
        self._count_specs(specs, +1)

    def _count_specs(self, specs: Sequence[TaskSpec], sign: Literal[1, -1]) -> None:
        memory_bytes, blob_bytes = input_sizes(specs)
        self.memory_bytes += sign * memory_bytes
        self.blob_bytes += sign * blob_bytes

    def _count_digests(self, spec: TaskSpec, delta: int) -> None:
        if spec.files or spec.received or spec.payload_ref:
            digests = [digest for _, digest in spec.files] + [file.digest for file in spec.received]
            for digest in digests if spec.payload_ref is None else [*digests, spec.payload_ref.digest]:
                if count := self.digests.pop(digest, 0) + delta:
                    self.digests[digest] = count


def input_sizes(specs: Sequence[TaskSpec]) -> tuple[int, int]:
    """Return the specs' size as (bytes in memory, bytes in blobs), assuming large payloads are offloaded."""
    memory_bytes, blob_bytes = canonical_bytes(*specs), 0
    for spec in specs:
        memory_bytes += _overhead_bytes(spec)
        if spec.payload_ref is not None:
            blob_bytes += spec.payload_ref.size_bytes
        elif len(spec.payload) > INLINE_PAYLOAD_BYTES:  # not yet offloaded by the leader
            memory_bytes -= len(spec.payload)
            blob_bytes += len(spec.payload)
    return memory_bytes, blob_bytes


def values_bytes(array: ArrayRange, count: int) -> int:
    """Estimate the worst-case size of the parameter values of any ``count`` tasks in a valid array."""
    total_bytes = 0
    for parameter in array.parameters:
        sizes = list(map(len, map(str.encode, parameter.values)))
        max_bytes = min(max(sizes) * count, sum(sizes) * array.size // len(sizes))
        total_bytes += max_bytes + count * canonical_bytes(Value(parameter.name, ""))
    return total_bytes


class FinishedSizes:
    """The total size of finished task and job records.

    Attributes:
        by_owner: ``size_bytes`` broken down by owner.
    """

    __slots__ = ("_refs", "by_owner", "size_bytes")

    def __init__(self) -> None:
        self.size_bytes = 0
        self.by_owner: dict[str, int] = {}
        self._refs = _SharedSpecs()

    def count(self, task: Task, sign: Literal[1, -1]) -> None:
        """Add or subtract a finished task."""
        if task.job_id is None or task.array_index is None:
            size_bytes = task_sizer()(task) + _overhead_bytes(task.spec)
        else:
            size_bytes = task_sizer()(_without_spec(task))
            if self._refs.count(task.job_id, task.spec, sign):
                size_bytes += canonical_bytes(task.spec) + _overhead_bytes(task.spec)
        self.add(task.spec.owner, sign * size_bytes)

    def add(self, owner: str, size_bytes: int) -> None:
        """Charge bytes to an owner, or credit them if ``size_bytes`` is negative."""
        self.size_bytes += size_bytes
        if total := self.by_owner.pop(owner, 0) + size_bytes:
            self.by_owner[owner] = total


def records_bytes(tasks: Sequence[Task]) -> int:
    """Return the total size of task records, counting equal specs once.

    The size depends on the version, so rules must not use it. The canonical one would slow down every task.
    """
    specs = set(map(_get_spec, tasks))
    return encoded_bytes(*specs, *map(_without_spec, tasks)) + sum(map(_overhead_bytes, specs))
