"""Jobs, job arrays and parameter sweeps."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from math import prod
from typing import Self

from msgspec.structs import replace

from raftd.base.measured import Usage
from raftd.scheduler.state.file_names import to_utf8
from raftd.scheduler.state.model.encoding import Record
from raftd.scheduler.state.model.tasks import (
    Dependency,
    JobId,
    ReceivedFile,
    TaskId,
    TaskSpec,
    Value,
)


class Parameter(Record):
    """A parameter of an array, with all of its values.

    Attributes:
        name: ``lr`` if the value replaces ``{lr}``; empty if it replaces ``{}``.
        zipped: its values change together with those of the previous parameter, like the columns of a table.
    """

    name: str
    values: tuple[str, ...]
    zipped: bool = False


class ReusedTask(Record):
    """An earlier task that does the work of one index of a new array (``reuse``).

    Attributes:
        index: the index in the new array. None if the task has succeeded, and its record was deleted.
    """

    task_id: TaskId
    index: int | None = None


class ArraySpec(Record):
    """An array to submit: one task for each of these indexes.

    Attributes:
        first_index, last_index: all indexes from the first to the last one, both included.
        max_failures: see ``Job``.
        further_indexes: more indexes, in ascending order and greater than ``last_index``.
        max_running: see ``Job``.
        parameters: if there are any, the array has one task for each combination of their values, and the indexes count
            the combinations from 0. The values of the last parameter change fastest.
        partial: the indexes are only some of these combinations.
        reused: earlier tasks of the same owner for the other indexes. Tasks that depend on the job also need these.
    """

    first_index: int
    last_index: int
    max_failures: int = 0
    further_indexes: tuple[int, ...] = ()
    max_running: int = 0
    parameters: tuple[Parameter, ...] = ()
    partial: bool = False
    reused: tuple[ReusedTask, ...] = ()

    @classmethod
    def of(cls, indexes: Iterable[int], *, max_failures: int = 0, max_running: int = 0) -> Self:
        """Return the array with these indexes, for example ``of([4, 8, 15])`` or ``of(range(1, 10, 2))``.

        Raises:
            ValueError: there are no indexes.
        """
        ordered = sorted(set(indexes))
        if not ordered:
            raise ValueError("an array needs at least one index")
        run = next((i for i, index in enumerate(ordered) if index != ordered[0] + i), len(ordered))
        return cls(ordered[0], ordered[run - 1], max_failures, tuple(ordered[run:]), max_running)

    @classmethod
    def each(
        cls,
        values: Iterable[object] | Mapping[str, Iterable[object]],
        *,
        zipped: Collection[str] = (),
        max_failures: int = 0,
        max_running: int = 0,
    ) -> Self:
        """Return an array with one task for each value.

        Args:
            values: the values for ``{}``, for example ``["a.png", "b.png"]``. Or the values for several names:
                ``{"lr": [0.1, 0.01], "depth": [3, 5]}`` makes a task for each of the four combinations, and its values
                replace ``{lr}`` and ``{depth}``.
            zipped: names whose values belong together, like the columns of a table: a task gets one row of them.

        Raises:
            ValueError: there are no values, or the names in `zipped` are unknown or differ in their number of values.
        """
        named = values if isinstance(values, Mapping) else {"": values}
        if any(isinstance(column, str) for column in (zipped, *named.values())):
            raise TypeError("each needs lists, and would split a text into letters; try: [text]")
        columns = [name for name in named if name in zipped]
        parameters = tuple(
            Parameter(name, tuple([to_utf8(str(value)) for value in named[name]]), name in columns[1:])
            for name in dict.fromkeys([*columns, *named])
        )
        if not parameters or not all(parameter.values for parameter in parameters):
            raise ValueError("an array needs at least one value for each name")
        count = cls(0, 0, parameters=parameters).combination_count
        if not count or len(columns) < len(set(zipped)):
            raise ValueError("each name in zipped needs values, and all need the same number")
        return cls(0, count - 1, max_failures, max_running=max_running, parameters=parameters)

    def only(self, indexes: Iterable[int]) -> Self:
        """Return the array with only these of its indexes. The tasks keep their indexes and their values."""
        subset = self.of(indexes, max_failures=self.max_failures, max_running=self.max_running)
        return replace(subset, parameters=self.parameters, partial=bool(self.parameters))

    def index_at(self, position: int) -> int:
        """Return the index of the task at this position, which counts from 0."""
        run = self.last_index - self.first_index + 1
        return self.first_index + position if position < run else self.further_indexes[position - run]

    def values_at(self, index: int) -> tuple[Value, ...]:
        """Return the values of the task with this index; empty without parameters."""
        values = []
        for parameter in reversed(self.parameters):
            rest, offset = divmod(index, len(parameter.values))
            values.append(Value(parameter.name, parameter.values[offset], parameter.zipped))
            index = index if parameter.zipped else rest
        return tuple(reversed(values))

    @property
    def combination_count(self) -> int:
        """The number of combinations of values; 0 if one parameter has none, or zipped ones differ in their number."""
        counts = [len(p.values) for p in self.parameters]
        pairs = zip(self.parameters, counts, [0, *counts], strict=False)
        return prod([int(0 < count == previous) if p.zipped else count for p, count, previous in pairs])

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the parameters."""
        return tuple([parameter.name for parameter in self.parameters])

    @property
    def size(self) -> int:
        """The number of tasks."""
        return self.last_index - self.first_index + 1 + len(self.further_indexes)

    @property
    def indexes(self) -> tuple[int, ...]:
        """All indexes, in ascending order."""
        return (*range(self.first_index, self.last_index + 1), *self.further_indexes)


class Job(Record):
    """An array or a graph of tasks. The task ids are ``first_task_id`` to ``first_task_id + total - 1``.

    Attributes:
        kind: the kind of all tasks of an array; empty for a graph.
        max_failures: after this many failed tasks, the other tasks are cancelled; 0 means no limit.
        pending: how many tasks are pending or ``RESERVED`` (see ``TaskState``).
        stopping: the job was cancelled or has reached ``max_failures``: none of its pending tasks starts.
        forgotten: how many ended tasks have no record any more. The other counts still include them.
        max_running: how many tasks may run at the same time; 0 means no limit. If this many run, the next task starts
            when one of them has ended (``dependencies.release_throttled``).
        uncreated: how many tasks at the end of a large array have no record yet (``creation``). They count as pending,
            or as cancelled if the job is ``stopping``: then they will never have a record.
        returned: files of tasks whose records were deleted before the job has ended. They are kept until then, because
            later tasks may need them.
        usage: what the ended attempts of its tasks have used; None if that was measured for none of them.
        retrying, repaired: how many of its failed and cancelled tasks were replaced by a retry that has not ended, or
            that has succeeded. The tasks in ``reused`` count like such retries.
        reused: see ``ArraySpec``.
        owner: the owner of its tasks.
        size_bytes: the encoded size of its name, ``returned``, ``reused`` and its ``LargeArray``.
        paused: retries of its tasks begin paused.
        last_retry_id: the highest id of a retry that counts in it; 0 if there is none.
        more_cancelled: what to add to ``cancelled`` to count reused tasks, and retries in place of what they replace.
        failed_again: how many of its retries without a job have failed. They have their own ``max_failures``.
        retry_of: the original job, if this one retries it or one of its retries; otherwise 0. Since format 7.
        priority: the last priority set for the whole job, which its retries inherit; or None. Since format 7.
    """

    id: JobId
    name: str
    kind: str
    max_failures: int
    first_task_id: int
    total: int
    pending: int
    running: int
    succeeded: int
    failed: int
    cancelled: int
    forgotten: int
    stopping: bool
    submitted_at_ms: int
    finished_at_ms: int
    changed_index: int
    max_running: int = 0
    uncreated: int = 0
    returned: tuple[ReceivedFile, ...] = ()
    usage: Usage | None = None
    retrying: int = 0
    repaired: int = 0
    reused: tuple[ReusedTask, ...] = ()
    owner: str = ""
    size_bytes: int = 0
    paused: bool = False
    last_retry_id: int = 0
    more_cancelled: int = 0
    failed_again: int = 0
    retry_of: int = 0
    priority: int | None = None

    @property
    def original_id(self) -> int:
        """The id of the job that the user submitted: this one, unless a retry created it."""
        return self.retry_of or self.id

    @property
    def is_unfinished(self) -> bool:
        """Whether any of its tasks, their retries or the tasks that it reuses has not ended."""
        return not self.finished_at_ms or self.retrying > 0

    @property
    def unsuccessful_count(self) -> int:
        """How many tasks have ended without success, and have no retry that has succeeded or still can."""
        return self.failed + self.cancelled + len(self.reused) - self.retrying - self.repaired

    @property
    def unfinished_count(self) -> int:
        """How many tasks have a record and have not ended."""
        return self.pending + self.running - (0 if self.stopping else self.uncreated)

    @property
    def task_ids(self) -> range:
        """The ids of the tasks, in the order of the array indices or of the positions in the graph."""
        return range(self.first_task_id, self.first_task_id + self.total)


class LargeArray(Record):
    """An array with more than ``Settings.max_array`` tasks: what is needed to create their records later.

    It is kept as long as the record of the job, because the job can be submitted again.

    Attributes:
        after: dependencies of the tasks that had not ended when the array was submitted.
        values_bytes: the size that the values of its unfinished tasks can have at one time.
        released_at_ms: when the last of these dependencies ended; 0 if there were none, or if they have not all ended.
            The queue timeout begins then, so resuming the job can set it, too.
    """

    job_id: JobId
    request_id: str
    spec: TaskSpec
    array: ArraySpec
    after: tuple[Dependency, ...]
    values_bytes: int
    released_at_ms: int = 0
