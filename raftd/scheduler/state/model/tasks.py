"""Tasks, with their specs, dependencies and attempts."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

from msgspec import Meta

from raftd.base.measured import NOT_MEASURED, Measured
from raftd.scheduler.state.model.blobs import BlobRef
from raftd.scheduler.state.model.encoding import Record, SparseRecord

TaskId = Annotated[int, Meta(extra={"letter": "t"})]
"""The number of a task. Users see it as t17."""

JobId = Annotated[int, Meta(extra={"letter": "j"})]
"""The number of a job. Users see it as j3."""

WHOLE_GPU = 1_000
"""Shares of a GPU are counted in thousandths."""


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


class FencingToken(Record, order=True):
    """The unique identity of an attempt. Later attempts have greater tokens: first by epoch, then by counter."""

    epoch: int
    counter: int

    def __str__(self) -> str:
        return f"{self.epoch}.{self.counter}"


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


class Value(Record):
    """The value that one task of an array has for a parameter. ``name`` and ``zipped`` are those of the ``Parameter``.

    ``files.to_utf8`` says how ``text`` represents the names of files that are not UTF-8.
    """

    name: str
    text: str
    zipped: bool = False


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
