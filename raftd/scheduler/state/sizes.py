"""How many bytes the tasks need: those that have not ended (``InputSizes``), and those that have (``FinishedSizes``).

Both count encodings (``model.encoded_bytes``), so a new field counts by itself. The sums depend only on the records,
and not on the order of their changes: a node that has read a snapshot must refuse and delete the same tasks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Literal

from msgspec.structs import replace

from raftd.scheduler.state.model import INLINE_PAYLOAD_BYTES, ArraySpec, Task, TaskSpec, Value, encoded_bytes

_get_spec = attrgetter("spec")
_without_spec = partial(replace, spec=TaskSpec(""))

_EXEMPT_STRINGS = 100
_STRING_BYTES = 64


def _overhead_bytes(spec: TaskSpec) -> int:
    """Return what very many texts need besides their encoding: ``"ab"`` has 3 bytes there, and 60 in memory."""
    count = len(spec.args) + 3 * len(spec.env)
    return _STRING_BYTES * (count - _EXEMPT_STRINGS) if count > _EXEMPT_STRINGS else 0


class _SharedSpecs(dict[tuple[int | None, TaskSpec], int]):
    """How many tasks of each array have each spec. Such a spec counts once, as long as any of these tasks counts.

    An array can have several specs, for example if one of its tasks has got another priority.
    """

    def count(self, job_id: int | None, spec: TaskSpec, by: int) -> bool:
        """Add or remove tasks of an array. Return whether they are the first ones with this spec, or the last ones."""
        before = self.pop((job_id, spec), 0)
        if before + by:
            self[job_id, spec] = before + by
        return not before or not before + by


class InputSizes:
    """The total size of the specs and the values of all tasks that have not ended.

    Attributes:
        memory_bytes: what every node keeps in memory. This includes the unfinished jobs (``Job.size_bytes``).
        blob_bytes: the payloads that are blobs.
        digests: for each blob that is an input, how often these tasks refer to it.
    """

    __slots__ = ("_shared", "blob_bytes", "digests", "memory_bytes")

    def __init__(self) -> None:
        self.memory_bytes = self.blob_bytes = 0
        self.digests: dict[str, int] = {}
        self._shared = _SharedSpecs()

    def count(self, task: Task, by: Literal[1, -1]) -> None:
        """Add the inputs of a new task, or remove those of a task that has ended."""
        if task.values:
            self.memory_bytes += by * encoded_bytes(task.values)
        self._count_digests(task.spec, by)
        if task.job_id is None or task.array_index is None or self._shared.count(task.job_id, task.spec, by):
            self._count_specs((task.spec,), by)

    def add_similar(self, tasks: Sequence[Task]) -> None:
        """Add the inputs of the tasks of ``State.add_similar``."""
        first, specs = tasks[0], list(map(_get_spec, tasks))
        self.memory_bytes += encoded_bytes(*[task.values for task in tasks if task.values])
        self._count_digests(first.spec, len(tasks))
        if first.job_id is not None and first.array_index is not None:
            specs = [spec for spec, n in Counter(specs).items() if self._shared.count(first.job_id, spec, n)]
        self._count_specs(specs, +1)

    def _count_specs(self, specs: Sequence[TaskSpec], by: Literal[1, -1]) -> None:
        memory_bytes, blob_bytes = input_sizes(specs)
        self.memory_bytes += by * memory_bytes
        self.blob_bytes += by * blob_bytes

    def _count_digests(self, spec: TaskSpec, by: int) -> None:
        if spec.files or spec.received or spec.payload_ref:
            digests = [digest for _, digest in spec.files] + [file.digest for file in spec.received]
            for digest in digests if spec.payload_ref is None else [*digests, spec.payload_ref.digest]:
                if count := self.digests.pop(digest, 0) + by:
                    self.digests[digest] = count


def input_sizes(specs: Sequence[TaskSpec]) -> tuple[int, int]:
    """Return how many bytes of specs are in memory, and how many are or will be in blobs."""
    memory_bytes, blob_bytes = encoded_bytes(*specs), 0
    for spec in specs:
        memory_bytes += _overhead_bytes(spec)
        if spec.payload_ref is not None:
            blob_bytes += spec.payload_ref.size_bytes
        elif len(spec.payload) > INLINE_PAYLOAD_BYTES:  # the leader has not stored it yet
            memory_bytes -= len(spec.payload)
            blob_bytes += len(spec.payload)
    return memory_bytes, blob_bytes


def values_bytes(array: ArraySpec, count: int) -> int:
    """Return about how large the values of this many tasks of a valid array can be, whichever tasks they are."""
    total_bytes = 0
    for parameter in array.parameters:
        sizes = list(map(len, map(str.encode, parameter.values)))
        max_bytes = max(sizes) * count
        if not array.partial:
            max_bytes = min(max_bytes, sum(sizes) * array.size // len(sizes))
        total_bytes += max_bytes + count * encoded_bytes(Value(parameter.name, ""))
    return total_bytes


class FinishedSizes:
    """The total size of the records of all ended tasks and finished jobs.

    Attributes:
        by_owner: the part of ``size_bytes`` that each owner has.
    """

    __slots__ = ("_shared", "by_owner", "size_bytes")

    def __init__(self) -> None:
        self.size_bytes = 0
        self.by_owner: dict[str, int] = {}
        self._shared = _SharedSpecs()

    def count(self, task: Task, by: Literal[1, -1]) -> None:
        """Add the record of an ended task, or remove it."""
        if task.job_id is None or task.array_index is None:
            size_bytes = encoded_bytes(task) + _overhead_bytes(task.spec)
        else:
            size_bytes = encoded_bytes(_without_spec(task))
            if self._shared.count(task.job_id, task.spec, by):
                size_bytes += encoded_bytes(task.spec) + _overhead_bytes(task.spec)
        self.add(task.spec.owner, by * size_bytes)

    def add(self, owner: str, size_bytes: int) -> None:
        """Add bytes of an owner, or remove them if the number is negative."""
        self.size_bytes += size_bytes
        if total := self.by_owner.pop(owner, 0) + size_bytes:
            self.by_owner[owner] = total


def records_bytes(tasks: Sequence[Task]) -> int:
    """Return the size of the records of tasks. Equal specs count once."""
    specs = set(map(_get_spec, tasks))
    return encoded_bytes(*specs, *map(_without_spec, tasks)) + sum(map(_overhead_bytes, specs))
