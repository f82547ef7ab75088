"""The records of the replicated state, and the enums and small values in them.

Records are immutable. A change replaces the old record by a new one, so a snapshot, a watcher or a reply can keep a
record for as long as it needs.

The numbers of the enums are stored in logs and snapshots and are equal to those in protos/scheduler.proto: never
renumber them.

Fields that end in ``_at_ms`` are cluster time in milliseconds; 0 means that it has not happened yet. Cluster time
counts while the cluster runs, from an arbitrary start. ``dates`` converts it to dates.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum
from itertools import chain
from math import prod
from typing import Annotated, Self, dataclass_transform

from msgspec import Meta, Struct
from msgspec.msgpack import Encoder
from msgspec.structs import replace

from raftd.base.measured import NOT_MEASURED, Measured, Usage
from raftd.scheduler.state.file_names import to_utf8

MAX_TIME_MS = 1 << 60
"""The latest time that the state may contain. Sums of times and durations stay well within 64 bits."""

MAX_DURATION_MS = 10 * 366 * 24 * 3600 * 1000
"""The longest timeout, delay or backoff that is accepted: ten years."""

MAX_KIND_CHARS = 64
"""The maximum length of the name of a task kind."""

INLINE_PAYLOAD_BYTES = 4_096
"""A payload up to this size is in the log, and in the memory of all nodes. The leader stores a larger one as a blob."""

MAX_SLOTS = 1_024
"""The maximum number of slots of one node, and of slots that one task may need."""

WHOLE_GPU = 1_000
"""Shares of a GPU are counted in thousandths."""

MAX_GRACE_MS = 600_000
"""The longest time between SIGTERM and SIGKILL that a task may ask for."""

MAX_LABELS = 64
"""The maximum number of labels of one node, and of labels that one task may require."""

MAX_REASON_CHARS = 1_000
"""A longer reason for the end of a task or of an attempt is shortened to this length."""

MAX_FILE_NAME_CHARS = 255
MAX_FILES = 500
"""A task can have this many input files, and also this many output files. A directory counts as one file."""


@dataclass_transform(frozen_default=True)
class Record(Struct, frozen=True, gc=False, array_like=True):
    """Base class of all replicated values: immutable, and defined in one place.

    In the log and in snapshots, a record is encoded as the array of its fields in the order of their definition. So add
    a new field at the end, with a default, and never remove or reorder fields (docs/internals/formats.md). Versions
    without the field ignore it. The garbage collector does not track records (``gc=False``), so their fields must be
    immutable too: a tuple, not a list.
    """


class SparseRecord(Record, array_like=False, omit_defaults=True):
    """Base class of records with many fields that usually have their default values.

    The encoding is a map without the fields that have their defaults. So never rename a field or change its default.
    msgspec recognizes a default with ``is``. So equal records have equal encodings only if all defaults are None,
    False, empty or small numbers.
    """


_encoder = Encoder()


def encode(value: object) -> bytes:
    """Encode a record or a tuple of records; equal values have equal encodings.

    Raises:
        OverflowError: a number needs more than 64 bits.
    """
    # Encoder.encode over-allocates, which adds up across 100,000 stored tasks, so copy the result to its exact size.
    # Do not reuse a buffer between calls: backups call this function from a worker thread.
    return memoryview(_encoder.encode(value)).tobytes()


def encoded_bytes(*values: object) -> int:
    """Return the total size of the encodings of these values. All limits on memory count this size."""
    return sum(map(len, map(_encoder.encode, values)))


TaskId = Annotated[int, Meta(extra={"letter": "t"})]
"""The number of a task. Users see it as t17."""

JobId = Annotated[int, Meta(extra={"letter": "j"})]
"""The number of a job. Users see it as j3."""


class TaskState(IntEnum):
    """The state of a task; ``attempts.TRANSITIONS`` lists the possible moves."""

    PENDING = 1
    RUNNING = 2
    SUCCEEDED = 3
    FAILED = 4
    CANCELLED = 5
    RESERVED = 6  # has an attempt that waits for its turn on an occupied slot; users see it as pending
    SCHEDULED = 7  # a schedule: it never starts, but tasks are copied from it (``schedules``)

    terminal: bool
    """Whether the task has ended. A terminal state never changes."""

    def __init__(self, number: int) -> None:
        # Not a property, because the state machine reads this a dozen times for each task.
        self.terminal = self.name in ("SUCCEEDED", "FAILED", "CANCELLED")

    @property
    def public_state(self) -> TaskState:
        """The state that users see and that jobs count: a reserved task is pending."""
        return TaskState.PENDING if self is TaskState.RESERVED else self


class AttemptOutcome(IntEnum):
    """How an attempt ended. ``attempts.CHARGES`` defines which outcomes count as a failure or a crash of the task."""

    SUCCEEDED = 1
    FAILED = 2  # the task raised an error
    TIMED_OUT = 3  # the run timeout passed
    CANCELLED = 4
    CRASHED = 5  # the worker process of the slot died
    LOST = 6  # the node was lost, or it has ended all its attempts and registered again
    NOT_STARTED = 7  # the executor could not start the attempt
    WITHDRAWN = 8  # the reserved attempt was withdrawn before its slot became free
    OUT_OF_MEMORY = 9  # the node was lost after its machine had run out of memory


class StopReason(IntEnum):
    """Why an attempt has been asked to stop."""

    CANCELLED = 1
    TIMED_OUT = 2
    DRAINED = 3  # the deadline for draining the node has passed
    WITHDRAWN = 4  # the attempt should not wait any longer for its slot; if it already runs, it continues


class Condition(IntEnum):
    """What a task requires of a task or job that it depends on."""

    OK = 1  # the other task or job must succeed; otherwise the dependent task is cancelled
    ANY = 2  # the other task or job must end, successfully or not
    FAILED = 3  # it must end without success; otherwise the dependent task is cancelled
    EACH = (
        4  # only in the submission of an array: each task depends on one task of the other job (``partners``)
    )


class Placement(IntEnum):
    """Which node gets a task if several could run it."""

    SPREAD = 1  # the least busy node
    BINPACK = 2  # the busiest node that has room, so that other nodes stay free


class Health(IntEnum):
    """Whether the cluster considers a node to be alive."""

    UP = 1
    LOST = 2
    UNREACHABLE = (
        3  # its lease has expired, but it has attempts whose own lease has not; it can register again
    )


class Eligibility(IntEnum):
    """Whether a node accepts new attempts."""

    READY = 1
    CORDONED = 2
    DRAINING = 3


class Dismissal(IntEnum):
    """Whether a worker must leave the cluster. If so, its record is deleted when its lease ends."""

    NONE = 0
    AFTER_TASKS = 1  # its lease is renewed only while it has tasks
    AT_ONCE = 2  # it is locked out: all of its calls are refused


class NodeRole(IntEnum):
    """The role of a node in consensus. A worker only executes tasks."""

    VOTER = 1
    LEARNER = 2
    WORKER = 3


class FencingToken(Record, order=True):
    """The unique identity of an attempt. Later attempts have greater tokens: first by epoch, then by counter."""

    epoch: int
    counter: int

    def __str__(self) -> str:
        return f"{self.epoch}.{self.counter}"


class BlobRef(Record):
    """A reference to a blob by its content.

    Attributes:
        digest: BLAKE3, as 64 lower-case hex digits.
        mode, modified_ns: only for a file that a task has returned: its rights, and its time in Unix nanoseconds.
    """

    digest: str
    size_bytes: Annotated[int, Meta(ge=0)]
    mode: int = 0
    modified_ns: int = 0


class ReceivedFile(Record):
    """A file that an earlier task has returned, and that a later task gets.

    Attributes:
        name: its name among the files of the earlier task. The names of directories end with ``/``.
        digest: the blob with its content.
        task_id, array_index: the earlier task.
    """

    name: str
    digest: str
    task_id: int
    array_index: int | None = None


class Backoff(Record):
    """The delay before a retry: ``first_ms`` before the first one, doubled for each further one, at most ``max_ms``."""

    first_ms: int = 1_000
    max_ms: int = 60_000


class Needs(Record):
    """What a task needs besides slots. ``resources`` has the valid values.

    Attributes:
        memory_mib: memory of its node.
        milli_gpus: GPUs of its node, in thousandths: whole GPUs, or a share of one.
        limits: (name, n), sorted by name. The task starts only while fewer than n tasks with this name in their limits
            run in the whole cluster.
    """

    memory_mib: int = 0
    milli_gpus: int = 0
    limits: tuple[tuple[str, int], ...] = ()


class TaskSpec(SparseRecord, cache_hash=True):
    """What to run and how.

    The tasks of an array usually share one spec, which can be large. It keeps its hash, so it is a cheap key of a dict.

    Attributes:
        args: arguments; ``{}`` stands for the array index (see ``values.fill``).
        payload: standard input of the task.
        env: environment variables as (name, value), sorted by name.
        priority: tasks with a higher number go first.
        retries: how many times the task is tried again after an error or a run timeout.
        backoff: delays before the retries; None for the usual ones.
        run_timeout_ms: how long one attempt may run; 0 means no limit.
        queue_timeout_ms: how long the task may wait for its first attempt; 0 means no limit. The time begins when the
            delay is over and all dependencies have ended.
        delay_ms: minimum time between the submission and the start.
        require: labels that the node must have, as (name, value), sorted by name.
        slots: how many slots of one node the task occupies at the same time.
        owner: name of the user who submitted the task (``raftd.services.ownership``).
        files: blobs that the task reads, as (name, digest), sorted by name; kept until the task has ended.
        client: if not empty, the task is cancelled when this client has been silent for ``Settings.client_timeout_ms``.
        outputs: names and patterns of the files that the task returns.
        program: identifies the process that submitted the task. A slot may use the same interpreter for several tasks
            of one program, but never for tasks of different programs. If it is empty, the task gets its own.
        payload_ref: if the payload is too large for the log, the leader has stored it as a small blob, and ``payload``
            is empty.
        complete_output: whether the node keeps the whole output until a client has received it.
        inputs: files of earlier tasks that the task gets, such as ``t17:model.bin`` and ``j3:*.csv``. The module
            ``returned_files`` explains them.
        received: the files for ``inputs``, as soon as the earlier tasks have ended.
        needs: memory, GPUs and limits; None if it needs only slots.
        grace_ms: the time between SIGTERM and SIGKILL when an attempt is stopped; 0 means that of the node.
        cron, zone: of a schedule, when it runs (``raftd.base.cron``).
        schedule_id, scheduled_date_ms: of a run, its schedule and its date in Unix milliseconds.
        stdout, stderr: files on the node that get the output of a program; empty for none.
        paused: the task gets no new attempt; a schedule skips its dates.
        surroundings_digest: ``DIRECTORY:VARIABLES``, two digests that ``run --resume`` compares. Each can be empty.
    """

    kind: str
    args: tuple[str, ...] = ()
    payload: bytes = b""
    env: tuple[tuple[str, str], ...] = ()
    name: str = ""
    priority: int = 0
    retries: int = 0
    backoff: Backoff | None = None
    run_timeout_ms: int = 0
    queue_timeout_ms: int = 0
    delay_ms: int = 0
    require: tuple[tuple[str, str], ...] = ()
    slots: int = 1
    owner: str = ""
    files: tuple[tuple[str, str], ...] = ()
    client: str = ""
    outputs: tuple[str, ...] = ()
    program: str = ""
    payload_ref: BlobRef | None = None
    complete_output: bool = False
    inputs: tuple[str, ...] = ()
    received: tuple[ReceivedFile, ...] = ()
    needs: Needs | None = None
    grace_ms: int = 0
    cron: str = ""
    zone: str = ""
    schedule_id: TaskId | None = None
    scheduled_date_ms: int = 0
    stdout: str = ""
    stderr: str = ""
    paused: bool = False
    surroundings_digest: str = ""


class Dependency(Record):
    """A task or job that must end before a task may start.

    Attributes:
        target: id of the task, or of the job if ``job`` is true.
        condition: whether the target must succeed or only end.
    """

    target: int
    job: bool = False
    condition: Condition = Condition.OK


class Parameter(Record):
    """A parameter of an array, with all of its values.

    Attributes:
        name: ``lr`` if the value replaces ``{lr}``; empty if it replaces ``{}``.
        zipped: its values change together with those of the previous parameter, like the columns of a table.
    """

    name: str
    values: tuple[str, ...]
    zipped: bool = False


class Value(Record):
    """The value that one task of an array has for a parameter. ``name`` and ``zipped`` are those of the ``Parameter``.

    ``files.to_utf8`` says how ``text`` represents the names of files that are not UTF-8.
    """

    name: str
    text: str
    zipped: bool = False


MAX_REUSED = 10_000
"""How many earlier tasks a submission can reuse. One log entry reads all of their records."""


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
        run = next((at for at, index in enumerate(ordered) if index != ordered[0] + at), len(ordered))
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
        if any(isinstance(one, str) for one in (zipped, *named.values())):
            raise TypeError("each needs lists, and would split a text into letters; try: [text]")
        columns = [name for name in named if name in zipped]
        parameters = tuple(
            Parameter(name, tuple([to_utf8(str(one)) for one in named[name]]), name in columns[1:])
            for name in dict.fromkeys([*columns, *named])
        )
        if not parameters or not all(one.values for one in parameters):
            raise ValueError("an array needs at least one value for each name")
        count = cls(0, 0, parameters=parameters).combination_count
        if not count or len(columns) < len(set(zipped)):
            raise ValueError("each name in zipped needs values, and all need the same number")
        return cls(0, count - 1, max_failures, max_running=max_running, parameters=parameters)

    def only(self, indexes: Iterable[int]) -> Self:
        """Return the array with only these of its indexes. The tasks keep their indexes and their values."""
        part = self.of(indexes, max_failures=self.max_failures, max_running=self.max_running)
        return replace(part, parameters=self.parameters, partial=bool(self.parameters))

    def index_at(self, position: int) -> int:
        """Return the index of the task at this position, which counts from 0."""
        run = self.last_index - self.first_index + 1
        return self.first_index + position if position < run else self.further_indexes[position - run]

    def values_at(self, index: int) -> tuple[Value, ...]:
        """Return the values of the task with this index; empty without parameters."""
        found = []
        for parameter in reversed(self.parameters):
            rest, place = divmod(index, len(parameter.values))
            found.append(Value(parameter.name, parameter.values[place], parameter.zipped))
            index = index if parameter.zipped else rest
        return tuple(reversed(found))

    @property
    def combination_count(self) -> int:
        """The number of combinations of values; 0 if one parameter has none, or zipped ones differ in their number."""
        counts = [len(one.values) for one in self.parameters]
        pairs = zip(self.parameters, counts, [0, *counts], strict=False)
        return prod([int(0 < count == before) if one.zipped else count for one, count, before in pairs])

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the parameters."""
        return tuple([one.name for one in self.parameters])

    @property
    def size(self) -> int:
        """The number of tasks."""
        return self.last_index - self.first_index + 1 + len(self.further_indexes)

    @property
    def indexes(self) -> tuple[int, ...]:
        """All indexes, in ascending order."""
        return (*range(self.first_index, self.last_index + 1), *self.further_indexes)


class Attempt(Record):
    """One attempt to run a task on a slot.

    Attributes:
        number: counts from 1 for each task.
        slot: the slot whose worker process runs the attempt.
        occupied_at_ms: when the attempt's turn on its slot began; 0 while it waits for its turn.
        started_at_ms: when the executor started it. The executor reports this only at the end of the attempt; until
            then it is 0.
        ended_at_ms: when the executor ended it. For a lost attempt, when its node was last heard.
        outcome: None while the attempt is running or reserved.
        stopping: why it has been asked to stop, or None.
        extra_slots: further slots that it occupies, in ascending order.
        seal: with it, members check its access token (``raftd.security.attempt_tokens``). Empty after its end.
        gpus: the names of the GPUs of the node that it has, wholly or in part.
        measured: what its slot and its node have reported at its end.
    """

    number: int
    node: str
    slot: int
    incarnation: int
    token: FencingToken
    occupied_at_ms: int
    started_at_ms: int = 0
    ended_at_ms: int = 0
    outcome: AttemptOutcome | None = None
    reason: str = ""
    stopping: StopReason | None = None
    extra_slots: tuple[int, ...] = ()
    seal: bytes = b""
    gpus: tuple[str, ...] = ()
    measured: Measured = NOT_MEASURED

    @property
    def slots(self) -> tuple[int, ...]:
        """All slots that the attempt occupies."""
        return (self.slot, *self.extra_slots)


class Schedule(Record):
    """How far a schedule has got. Dates are Unix milliseconds.

    Attributes:
        last_date_ms: no time up to this date gets a run any more.
        next_date_ms: its first time after that.
        invitation: the id of the invitation with which it ends; empty if there is none.
        last_run: the task that it has created last.
        run_date_ms: the last of its times that has got a run.
        used_dates_ms: for each of the latest times that ``last_date_ms`` went back, the date of the last run before.
        submitted_by: the person, user or task that has submitted it (``commands.Cancel``).
        submitted_on: if a task has submitted it, the node of this attempt. That node had the token of the attempt.
        last_run_state: how its last run has ended, as a word, or empty. It outlasts the record of that run.
        last_run_by_hand: whether Retry has created its last run.
    """

    last_date_ms: int
    next_date_ms: int
    invitation: str = ""
    last_run: TaskId | None = None
    run_date_ms: int = 0
    used_dates_ms: tuple[int, ...] = ()
    submitted_by: str = ""
    submitted_on: str = ""
    last_run_state: str = ""
    last_run_by_hand: bool = False


class Task(Record):
    """A unit of work: its spec, its state and its latest attempts.

    Attributes:
        not_before_ms: a pending task does not start before this time.
        attempts: the latest attempts, oldest first, at most ``Settings.max_attempts_kept``. For a running or reserved
            task, the last one is the current attempt.
        failures: attempts that ended with an error of the task or its run timeout. They count against ``spec.retries``.
        crashes: attempts that ended because their process or node died. They count against ``Settings.crash_limit``.
        returns: attempts that ended without being charged to the task: not started, or given back by the node.
        result: result of the successful attempt, or what the last failed attempt reported about its error.
        reason: why the task failed or was cancelled.
        changed_index: log index of the last change.
        after: dependencies that have not ended yet. A task with such dependencies is not in the queue. A
            cancelled task keeps them, also the one that it was cancelled for.
        output_files: blobs with the files that it has returned, by name. They are kept as long as this record.
        values: its values for the parameters of its array (``ArraySpec.parameters``).
        stored: the digests of the blobs that the current attempt stores or has stored. No node deletes them, because
            the end of the attempt may refer to them, however late it is reported.
        schedule: None unless the task is or was a schedule.
        revivable: it was cancelled because of a dependency, and a retry of this one brings it back (``retries``).
        replaced_by: the retry that counts in its place, because it has not succeeded.
        counts_in: the other jobs that count its result: those that reuse it, and those of the tasks that it replaces.
        keeps_files: it has failed, or is or was revivable. So it keeps its input files for a retry.
    """

    id: TaskId
    spec: TaskSpec
    state: TaskState
    job_id: JobId | None
    array_index: int | None
    request_id: str
    submitted_at_ms: int
    not_before_ms: int
    attempts: tuple[Attempt, ...]
    failures: int
    crashes: int
    returns: int
    result: bytes | BlobRef | None
    reason: str
    finished_at_ms: int
    changed_index: int
    after: tuple[Dependency, ...] = ()
    output_files: tuple[tuple[str, BlobRef], ...] = ()
    values: tuple[Value, ...] = ()
    stored: tuple[str, ...] = ()
    schedule: Schedule | None = None
    revivable: bool = False
    replaced_by: TaskId | None = None
    counts_in: tuple[int, ...] = ()
    keeps_files: bool = False

    @property
    def current(self) -> Attempt | None:
        """The current attempt of a running or reserved task, else None. Only this attempt can end the task."""
        return self.attempts[-1] if self.state in (TaskState.RUNNING, TaskState.RESERVED) else None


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


class Node(Record):
    """An executor that has registered.

    Attributes:
        labels: labels from the node's own configuration, as (name, value), sorted by name.
        kinds: the task kinds that it can run, sorted.
        role: for a member of the cluster, its role in the membership; for a worker, the role that it reported.
        executing: for each slot, the id of the task that occupies it, or None.
        operator_labels: labels that an operator has set. They override the node's own labels and survive its restarts.
        drain_deadline_ms: when the running tasks of a draining node are stopped and return to the queue; 0 means never.
        reserved: for each slot, the ids of the tasks that are reserved on it, in order; empty if no slot has any.
        out_of_memory_at_ms: when its machine last ran out of memory; 0 if this has not happened to this incarnation.
        waiting: ids of the tasks here that wait for other tasks. Further tasks can run in their place.
        added_slots: how many slots at the end of ``executing`` were added for these further tasks.
        ended_at_ms: for each slot, when its last attempt ended; attempts that never started do not count.
        invitation: the id of the invitation in the certificate of a worker; empty for a member.
        temporary: it is a worker that deletes its data directory at its end, so it cannot be started again.
        ends_at_ms: when the worker ends by itself; 0 means never.
        stopped: it has ended in good order. Its health is ``LOST`` then, because it has no lease.
        forget_at_ms: when the record of a temporary worker that was lost is deleted; 0 for all other nodes.
        down_at_ms: if it is not up: when it was lost or became unreachable.
    """

    name: str
    store_id: int
    incarnation: int
    role: NodeRole
    labels: tuple[tuple[str, str], ...]
    kinds: tuple[str, ...]
    address: str
    health: Health
    eligibility: Eligibility
    executing: tuple[int | None, ...]
    changed_index: int
    operator_labels: tuple[tuple[str, str], ...] = ()
    drain_deadline_ms: int = 0
    reserved: tuple[tuple[int, ...], ...] = ()
    out_of_memory_at_ms: int = 0
    waiting: tuple[int, ...] = ()
    added_slots: int = 0
    ended_at_ms: tuple[int, ...] = ()
    invitation: str = ""
    dismissal: Dismissal = Dismissal.NONE
    temporary: bool = False
    ends_at_ms: int = 0
    stopped: bool = False
    forget_at_ms: int = 0
    down_at_ms: int = 0

    @property
    def health_status(self) -> str:
        """The health as users see it: up, unreachable, lost or stopped."""
        return "stopped" if self.stopped else self.health.name.lower()

    @property
    def is_locked_out(self) -> bool:
        """Whether this is a worker whose calls are refused. It may still run its attempts until their leases end."""
        return self.dismissal is Dismissal.AT_ONCE

    @property
    def slots(self) -> int:
        """The number of slots that the node offers, without ``added_slots``."""
        return len(self.executing) - self.added_slots

    @property
    def active_count(self) -> int:
        """The number of occupied slots, without those whose tasks wait for other tasks (``waiting``)."""
        return sum(task_id is not None and task_id not in self.waiting for task_id in self.executing)

    @property
    def all_labels(self) -> tuple[tuple[str, str], ...]:
        """The node's own labels, overridden by the operator's, sorted by name."""
        merged = self.operator_labels and {**dict(self.labels), **dict(self.operator_labels)}
        return tuple(sorted(merged.items())) if merged else self.labels

    @property
    def occupants(self) -> tuple[int, ...]:
        """The ids of the tasks that occupy slots, each once, in the order of their first slots."""
        return tuple(dict.fromkeys(task_id for task_id in self.executing if task_id is not None))

    @property
    def task_ids(self) -> tuple[int, ...]:
        """The ids of all tasks with an attempt here: the ``occupants``, and then the reserved tasks of each slot."""
        return (*self.occupants, *chain.from_iterable(self.reserved))

    @property
    def slots_free(self) -> int:
        """The number of free slots, whether or not the node accepts new attempts."""
        return max(0, self.slots - self.active_count) if self.added_slots else self.executing.count(None)

    @property
    def is_ready(self) -> bool:
        """Whether the node accepts new attempts: it is up, and is neither cordoned nor draining."""
        return self.health is Health.UP and self.eligibility is Eligibility.READY

    @property
    def is_available(self) -> bool:
        """Whether the node can get another task: it is ready and has a free slot."""
        return self.is_ready and self.slots_free > 0


class RequestRecord(Record):
    """What was done for a request id: the digest of the request, and the tasks that it created.

    Attributes:
        expires_at_ms: the record is kept at least until then.
        number: position in the order of arrival, from 1; 0 until the record is in the table.
        has_age: whether the client states the age of the id with each request. If so, the record can be deleted when it
            expires: a repeated request is then refused because its id is too old.
        revived_count: see ``Accepted``.
    """

    request_id: str
    digest: bytes
    first_task_id: int
    count: int
    job_id: int | None
    expires_at_ms: int
    number: int = 0
    has_age: bool = False
    revived_count: int = 0


class BlobRecord(Record):
    """Which nodes have a blob, and when it was last used.

    Attributes:
        holders: the names of the nodes that have stored this blob durably, sorted. Without any, it is *lost*.
        used_at_ms: when it was last stored, or when the last task or name stopped referring to it.
        is_payload: it is only the payload of tasks, and no client knows it. So this record is deleted as soon as no
            task needs the blob.
        last_removed: the last holder that was removed from the cluster. Its directory may still have a copy.
    """

    ref: BlobRef
    holders: tuple[str, ...]
    used_at_ms: int = 0
    is_payload: bool = False
    last_removed: str = ""


class BlobName(Record):
    """A name for a blob. It can never refer to other bytes, not even after it was removed.

    Attributes:
        removed: the name does not keep the blob any more, and is not listed.
    """

    name: str
    digest: str
    removed: bool = False


SUBMITTING_ROLES = ("submitter", "operator")


class Invitation(Record):
    """A token for a person or for workers.

    Attributes:
        role: one of ``raftd.security.join_file.INVITED_ROLES``.
        token_digest: SHA-256 of the token. The token itself is not stored.
        ends_ms: the cluster time at which the token ends; 0 for never.
        withdrawn: the token is not valid, but some of its workers still finish their tasks.
    """

    name: str
    role: str
    token_digest: bytes
    ends_ms: int = 0
    withdrawn: bool = False

    def is_valid(self, now_ms: int) -> bool:
        """Return whether it has neither expired nor been withdrawn."""
        return not self.withdrawn and not 0 < self.ends_ms <= now_ms

    @property
    def id(self) -> str:
        """A random id. Unlike the name, no later invitation has it."""
        return self.derive_id(self.token_digest)

    @staticmethod
    def derive_id(token_digest: bytes) -> str:
        """Return the id of the invitation whose token has this digest."""
        return token_digest[:16].hex()


class Keys(Record):
    """The keys that sign certificates, each as its fingerprint (``raftd.scheduler.rules.key_rotation``).

    Attributes:
        trusted: the valid keys. The first one signs. Empty if the cluster still has the key of its first join files.
        new: the key that is replacing the other one; empty if no renewal is in progress.
        removed_count: how many stores had been removed when the newest key was created.
    """

    trusted: tuple[str, ...] = ()
    new: str = ""
    removed_count: int = 0


class Settings(SparseRecord):
    """Replicated settings. All nodes use the same values at the same log index.

    Attributes:
        max_payload_bytes: maximum size of a task's payload.
        max_args_bytes: maximum size of a task's spec without its payload: arguments, environment, name and so on.
        max_queue: maximum number of pending tasks. A submission that would exceed it is refused.
        max_array: how many unfinished tasks of an array have records. The others get theirs when some have ended.
        max_inline_result_bytes: maximum size of a result that is stored in the task's record. Larger ones are blobs.
        request_retention_ms: how long a request id is remembered. An older id is refused if the client says its age.
        tasks_kept: how many ended tasks of each owner keep their records.
        tasks_kept_ms: how long a finished task is kept, counted from the end of its job and the job's retries.
        max_attempts_kept: how many attempts the record of a task keeps.
        crash_limit: a task fails after this many crashes of its worker process or node.
        lease_ms: how long an executor may run its attempts without a renewal by the leader.
        ageing_ms: a task that waits this long counts as if its priority were higher by one; 0 turns this off.
        placement: how to choose among nodes that could run a task.
        max_dependencies: how many tasks and jobs one task may depend on.
        max_graph: maximum number of tasks of a graph.
        reserve_depth: how many attempts may be reserved on one slot; 0 turns reservations off.
        blob_retention_ms: how long a blob is kept after the last task or name that refers to it is gone.
        client_timeout_ms: how long a client may be silent before its tasks are cancelled (``TaskSpec.client``).
        max_queue_bytes: maximum encoded size of the specs and values of all tasks that have not ended, with their
            payloads. A submission that would exceed it is refused.
        max_queue_memory_bytes: the same, without the payloads that are blobs. Every node keeps these inputs in memory.
            The records of all ended tasks may have this size, too; above it, some are deleted (``retention``).
        cordon_new_nodes: 1 if nodes that register for the first time get no tasks until they are uncordoned. A cluster
            that was made from a backup begins with this value. 0 otherwise.
    """

    max_payload_bytes: int = 256 * 1024
    max_args_bytes: int = 64 * 1024
    max_queue: int = 1_000_000
    max_array: int = 10_000
    max_inline_result_bytes: int = 4_096
    request_retention_ms: int = 3_600_000
    tasks_kept: int = 100_000
    tasks_kept_ms: int = 7 * 24 * 3_600_000
    max_attempts_kept: int = 20
    crash_limit: int = 5
    lease_ms: int = 6_000
    ageing_ms: int = 300_000
    placement: Placement = Placement.SPREAD
    max_dependencies: int = 1_000
    max_graph: int = 10_000
    reserve_depth: int = 256
    blob_retention_ms: int = 600_000
    client_timeout_ms: int = 60_000
    max_queue_bytes: int = 8 * 1024**3
    max_queue_memory_bytes: int = 256 * 1024**2
    cordon_new_nodes: int = 0
