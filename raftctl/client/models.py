"""The values that the SDK takes and returns; those of the service ``Admin`` are in `nodes`.

Each has the same fields as a message of ``protos/scheduler.proto``; `wire` converts them. Times are in milliseconds
since 1970; None means "not yet" or "unknown".
"""

import time
from collections.abc import Iterable, Mapping
from enum import StrEnum
from operator import attrgetter
from os import PathLike
from typing import Any

from msgspec import field
from msgspec.structs import astuple, force_setattr

from raftctl.base.arguments import Coerced, coerce_argument, coerce_fields
from raftctl.base.record import ReadResult, Record
from raftctl.client.process.user import current_user
from raftd.scheduler.state.model import (
    MAX_REUSED,
    ArraySpec,
    Backoff,
    BlobRef,
    FencingToken,
    ReusedTask,
    Value,
)

__all__ = [
    "MAX_REUSED", "Accepted", "Affected", "ArrayRange", "Attempt", "AttemptOutcome", "Backoff", "BlobRef", "BlobStat",
    "Change", "Condition", "Dependency", "ExecutingRow", "Explanation", "FencingToken", "FreeNodeRow", "Graph",
    "GraphEdge", "GraphTask", "Job", "JobRow", "LogChunk", "NodeRow", "NodeVerdict", "OutputStream", "Purged", "Quorum",
    "ReadInfo", "ReusedTask", "Schedule", "Status", "Submission", "Task", "TaskResult", "TaskState", "Value",
    "WatchBatch", "WhoAmI",
]  # fmt: skip

ArrayRange = ArraySpec

# Type checkers accept only Any as the default of a field with `Coerced`.
_EMPTY: Any = ()
_NONE: Any = None


class TaskState(StrEnum):
    """The state of a task."""

    UNKNOWN = "unknown"
    PENDING = "pending"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    SCHEDULED = "scheduled"

    @property
    def terminal(self) -> bool:
        """Whether a task in this state has ended."""
        return self in (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED)


class AttemptOutcome(StrEnum):
    """How an attempt ended; RUNNING if it has not."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    TIMED_OUT = "timed_out"
    CANCELLED = "cancelled"
    CRASHED = "crashed"
    LOST = "lost"
    NOT_STARTED = "not_started"
    WITHDRAWN = "withdrawn"
    OUT_OF_MEMORY = "out_of_memory"


class Condition(StrEnum):
    """How a task or job must end before the tasks that depend on it may start."""

    OK = "ok"  # it must succeed; if it does not, the tasks that depend on it are cancelled
    ANY = "any"  # it may succeed, fail or be cancelled
    FAILED = (
        "failed"  # it must fail or be cancelled; if it succeeds, the tasks that depend on it are cancelled
    )
    EACH = "each"  # between two arrays: each task waits only until the one with the same index has succeeded


class OutputStream(StrEnum):
    """One of the two output streams of a task."""

    STDOUT = "stdout"
    STDERR = "stderr"


class Dependency(Record):
    """A task (``t17``) or a job (``j3``) that must end before another task may start."""

    id: str
    condition: Condition = Condition.OK

    def __post_init__(self) -> None:
        coerce_fields(self)


class Submission(Record):
    """A task to run, or with `array` a job of many tasks.

    Attributes:
        kind: the kind of task: ``shell``, ``sleep``, ...; see ``raftctl submit --help``.
        args: its arguments, as a list or tuple; in an array, ``{}`` stands for the index.
        payload: the task's standard input.
        env: environment variables. Their values can be secrets: they are not in the log of the cluster or in any
            answer.
        name: shown in lists instead of the kind and the arguments. It cannot be a selector such as ``1`` or ``last``.
        priority: tasks with a higher priority start first.
        retries: how many times to run it again after an error or a timeout. A lost node does not count.
        backoff: how long to wait before each retry; None means the cluster's default.
        run_timeout_ms: how long one attempt may run; 0 means no limit.
        queue_timeout_ms: how long it may wait for a free slot before its first attempt; 0 means no limit.
        delay_ms: wait at least this long before starting.
        after: tasks and jobs that must end before this task may start, such as ``"t1"`` or ``["t1", "j2:any"]``.
        require: labels that its node must have.
        slots: how many slots of one node it needs at the same time.
        array: run one task for each index of an `ArrayRange`, or of a range such as ``range(3)``.
        request_id: if two submissions have the same id, the cluster creates only one task. If this is empty, the client
            creates an id.
        owner: the user who submits it. This counts only with the cluster's token; otherwise see `Client.whoami`.
        files: the files that the task reads, as `Client.upload_files` returns them: digests of blobs by file name. The
            cluster keeps these blobs until the task has ended.
        outputs: names and patterns of the files that the task returns, such as ``frame_*.png``. The task then runs in a
            private directory, and the names are relative to it. If a pattern matches nothing, the task fails.
        client: a name for the program that needs the task. The program must call `keep_alive` regularly; if it stops,
            the cluster cancels the task. If this is empty, the task does not depend on a program.
        cwd: the directory in which a program or function runs, or ``private`` for an empty one that is deleted
            afterwards. By default, it is the current directory of this process, if the node has it.
        inherit_env: names or patterns such as ``("API_KEY", "AWS_*")``. On other machines, programs and functions get
            these environment variables of this process, too. Nodes on this machine always get all variables.
        complete_output: keep the whole output until this program has read it with `logs(..., consume=True)`. If this
            program reads slowly, the task waits. By default, a long output loses its middle.
        inputs: files that earlier tasks return, such as ``("t17:model.bin", "j3:*.csv")``. The task starts when these
            tasks have succeeded, and finds the files like those in `files`. Within a `Graph`, ``#0:model.bin`` is a
            file of its first task. If several tasks return a file with the same name, each file is in a directory with
            the index or the id of its task, such as ``7/out.csv``.
        cpus: another name for `slots`.
        mem: the memory that it needs, such as ``"8G"``. This is rounded up by at most an eighth. It fails if it uses
            more.
        gpus: how many GPUs it needs; 0.5 shares one. It finds them in ``CUDA_VISIBLE_DEVICES``.
        limits: with ``{"db": 2}``, it starts only while fewer than 2 tasks with the limit ``db`` run in the cluster.
        grace_ms: the time between SIGTERM and SIGKILL when it is stopped, at most 10 minutes; 0 means that of the node.
        cron: makes it a schedule, which runs at these times, such as ``"30 2 * * *"``, until it is cancelled.
        zone: the time zone of `cron`, such as ``"Europe/Berlin"``; by default that of this machine.
        stdout, stderr: files on the node that get the whole output of a program, such as ``logs/{}.log``. A relative
            path begins at the task's directory; the task fails if that is deleted afterwards.
        replace: with `cron`, end your schedule with the same name, and take over its open run and its pause.
        literal_braces: pass unknown braces in an array, such as ``{word}``, and the argument ``:::`` to the task
            instead of rejecting them. Known placeholders are still replaced.
    """

    kind: str
    args: Coerced[tuple[str, ...], Iterable[str | PathLike[str]]] = _EMPTY
    payload: bytes = b""
    env: Mapping[str, str] = field(default_factory=dict)
    name: str = ""
    priority: int = 0
    retries: int = 0
    backoff: Backoff | None = None
    run_timeout_ms: int = 0
    queue_timeout_ms: int = 0
    delay_ms: int = 0
    after: Coerced[tuple[Dependency, ...], Dependency | Iterable[Dependency | str]] = _EMPTY
    require: Mapping[str, str] = field(default_factory=dict)
    slots: int = 1
    array: Coerced[ArrayRange | None, range] = _NONE
    request_id: str = ""
    owner: str = field(default_factory=current_user)
    files: Mapping[str, str] = field(default_factory=dict)
    client: str = ""
    outputs: Coerced[tuple[str, ...], Iterable[str]] = _EMPTY
    cwd: str = ""
    inherit_env: Coerced[tuple[str, ...], Iterable[str]] = _EMPTY
    complete_output: bool = False
    inputs: Coerced[tuple[str, ...], Iterable[str]] = _EMPTY
    cpus: int = 0
    mem: str = ""
    gpus: float = 0.0
    limits: Mapping[str, int] = field(default_factory=dict)
    grace_ms: int = 0
    cron: str = ""
    zone: str = ""
    stdout: str = ""
    stderr: str = ""
    replace: bool = False
    literal_braces: bool = False

    def __post_init__(self) -> None:
        # Most submissions need no conversion, and a program can create thousands in a second.
        if (
            tuple(map(type, astuple(self))) in _validated_types
            and not any(_get_collections(self))
            and {str}.issuperset(map(type, self.args))
        ):
            return
        args: object = self.args
        array: object = self.array
        if isinstance(args, str):
            argv = ["sh", "-c", args] if self.kind == "shell" and " " in args else args.split()
            raise TypeError(f"Submission: args must be a list of arguments, not one text; try: {argv}")
        if isinstance(array, range):
            force_setattr(self, "array", ArrayRange.of(array))
        after = coerce_argument("Submission", "after", self.after, Iterable[Dependency | str])
        force_setattr(
            self, "after", [_parse_dependency(dep) if isinstance(dep, str) else dep for dep in after]
        )
        coerce_fields(self)
        _validated_types.add(tuple(map(type, astuple(self))))


_get_collections = attrgetter(
    "after", "env", "require", "files", "limits", "outputs", "inputs", "inherit_env"
)

_validated_types: set[tuple[type, ...]] = set()
"""The types of all fields of the submissions that were converted so far."""


def _parse_dependency(text: str) -> Dependency:
    target_id, _, condition = text.partition(":")
    return Dependency(target_id, coerce_argument("Submission", "after", condition or "ok", Condition))


class Needs(Record):
    """The memory, the GPUs (in thousandths) and the limits of a task, as the cluster counts them."""

    memory_mib: int = 0
    milli_gpus: int = 0
    limits: Mapping[str, int] = field(default_factory=dict)


class GraphEdge(Record):
    """A dependency on another task of the same graph, given by its position in ``Graph.tasks``, from 0."""

    position: int
    condition: Condition = Condition.OK

    def __post_init__(self) -> None:
        coerce_fields(self)


class GraphTask(Record):
    """One task of a graph.

    Attributes:
        submission: the task, without request id and array; its ``after`` names tasks outside the graph.
        after: the tasks of the graph that must end first.
    """

    submission: Submission
    after: Coerced[tuple[GraphEdge, ...], Iterable[GraphEdge]] = _EMPTY

    def __post_init__(self) -> None:
        coerce_fields(self)


class Graph(Record):
    """Tasks that depend on each other: one job, accepted as a whole or not at all."""

    tasks: Coerced[tuple[GraphTask, ...], Iterable[GraphTask]]
    name: str = ""
    max_failures: int = 0  # 0: no limit
    request_id: str = ""

    def __post_init__(self) -> None:
        coerce_fields(self)


class Accepted(Record):
    """The ids that a submission got.

    Attributes:
        task_id: the task; empty for an array or a graph.
        job_id: the job of an array or a graph; else empty.
        task_ids: the tasks of that job, in the order of their indices or positions.
        duplicate: whether this request id was accepted before. Then these are the ids of the first submission.
        revived: of a retry, the new tasks for those that were cancelled because of the failure.
        note: a warning, if a retry has skipped tasks or the job has more tasks than ``tasks_kept``; else empty.
    """

    request_id: str
    task_id: str
    job_id: str
    task_ids: tuple[str, ...]
    duplicate: bool
    revived: tuple[str, ...] = ()
    note: str = ""


class Affected(Record):
    """The effect of a call such as `cancel` on one task or job.

    Attributes:
        state: the task's state now; UNKNOWN for a job.
        count: how many tasks were changed.
        error: why no task was changed, for example because there is no such task; otherwise None.
    """

    id: str
    state: TaskState
    count: int
    error: Exception | None


class Usage(Record):
    """The peak memory and the CPU time of an attempt. For a job: the highest peak, and the sum of all CPU times.

    The peak is 0 if it was too little to measure. Without ``mem``, it is that of the largest process.
    """

    peak_memory_bytes: int = 0
    cpu_ms: int = 0


class Attempt(Record, kw_only=True):
    """One run of a task on a slot.

    Attributes:
        number: counted from 1.
        incarnation: a number that grows each time the node starts or loses its lease.
        fencing_token: greater than that of every earlier attempt. A database can use it to refuse writes of earlier
            attempts.
        occupied_at_ms: when the attempt got its slot.
        started_at_ms, ended_at_ms: when it started and ended on the slot.
        stopping: whether it was told to stop and has not ended yet.
        reserved: whether it waits until the current attempt on its slot has ended.
        extra_slots: the other slots of a task that needs several.
        exit_status: how its program ended, as a shell shows it: 128 + N after signal N, and 126 or 127 if it could not
            be started. None if it has not ended, was not a program, or ended in a way that no node knows.
        usage: what it has used. None if it has not ended, has crashed or was killed, or is a function without ``mem``.
        gpus: the names of the GPUs of the node that it has, wholly or in part.
        silent: whether it is known to have ended without any output.
        cancelling: whether it is stopping because its task was cancelled.
        files_deleted: whether its program, which has no `outputs`, has left new files in its temporary directory.
    """

    number: int
    node: str
    slot: int
    incarnation: int = 0
    fencing_token: FencingToken
    outcome: AttemptOutcome = AttemptOutcome.RUNNING
    reason: str
    occupied_at_ms: int | None
    started_at_ms: int | None
    ended_at_ms: int | None
    stopping: bool
    reserved: bool = False
    extra_slots: tuple[int, ...] = ()
    exit_status: int | None = None
    gpus: tuple[str, ...] = ()
    usage: Usage | None = None
    silent: bool = False
    cancelling: bool = False
    files_deleted: bool = False


class TaskResult(Record):
    """The result of a task: inline bytes or a blob."""

    inline: bytes | None
    blob: BlobRef | None


class ReadInfo(Record):
    """How fresh an answer is, and which node gave it.

    Attributes:
        stale: whether the answer may be old, because the leader was not asked.
        applied_index: the answer includes the log up to this index.
        date_ms: the time of the answer. It comes from the cluster's clock, like all other times in the answer. The
            clock of this machine may show another time.
    """

    stale: bool
    applied_index: int
    answered_by: str
    leader: str | None
    term: int
    date_ms: int | None = None


class Schedule(Record):
    """How far a schedule has got.

    Attributes:
        next_at_ms: its next date. This is in the past if its last run has not ended in time.
        last_run: the task that it has created last.
        last_run_at_ms: the last of its times that has got a run.
        submitted_by: the person, user or task that has submitted it.
        submitted_on: if a task has submitted it, the node of this attempt.
        last_run_state: ``succeeded``, ``failed`` or ``cancelled``; None if that run is open, or outlived the schedule.
        last_run_by_hand: whether `retry` has created that run.
    """

    next_at_ms: int
    last_run: str | None
    last_run_at_ms: int | None
    submitted_by: str | None = None
    submitted_on: str | None = None
    last_run_state: str | None = None
    last_run_by_hand: bool = False


class Task(ReadResult):
    """A task as the cluster records it. `Submission` explains the fields that both have.

    Attributes:
        env_names: the names of the variables in `Submission.env`. The cluster does not return their values.
        state: see `TaskState`.
        job_id, array_index: the job that the task belongs to, and its index in the job's array.
        not_before_ms: when it may start, if it waits for a retry or a delay.
        waiting_for: the dependencies that have not ended yet.
        attempts: its runs, oldest first.
        failures: how many attempts ended with an error or a timeout.
        crashes: how many attempts ended because their slot or node died.
        result: the result of the attempt that succeeded; after a failure, the error of the last attempt if it sent one.
        reason: why it failed or was cancelled.
        output_files: the files that the task has returned: blobs by file name. The names of directories end with ``/``.
        title: how lists show it: its name, or its program and arguments, with its index or values if it is part of an
            array: ``convert a.png``, ``train lr=0.1``, ``encode[7]``.
        values: its values, if it is part of an array that was made with `ArrayRange.each`.
        changed_index: the log index of its last change.
        hidden: it belongs to another owner, so the cluster has left out its arguments, files, result and reasons.
        needs: what it needs besides slots, or None.
        schedule: None unless it was submitted with `cron`.
        schedule_id, scheduled_at_ms: if it is a run of a schedule, that schedule and the date for which it runs.
        replaced_by: if it has not succeeded, the retry that counts in its place.
        paused: it gets no new attempt until `resume`; a schedule skips its times.
        surroundings_digest: of your own program with a name, stands for its directory and `Submission.env`.
        read: how fresh this answer is; None for the task of a `Change`.
    """

    task_id: str
    name: str
    kind: str
    args: tuple[str, ...]
    env_names: tuple[str, ...]
    priority: int
    state: TaskState
    job_id: str | None
    array_index: int | None
    request_id: str
    submitted_at_ms: int | None
    finished_at_ms: int | None
    not_before_ms: int | None
    retries: int
    run_timeout_ms: int
    attempts: tuple[Attempt, ...]
    result: TaskResult | None
    reason: str
    changed_index: int
    queue_timeout_ms: int = 0
    waiting_for: tuple[Dependency, ...] = ()
    require: Mapping[str, str] = field(default_factory=dict)
    slots: int = 1
    failures: int = 0
    crashes: int = 0
    backoff: Backoff | None = None
    owner: str = ""
    files: Mapping[str, str] = field(default_factory=dict)
    client: str = ""
    outputs: tuple[str, ...] = ()
    output_files: Mapping[str, BlobRef] = field(default_factory=dict)
    title: str = ""
    values: tuple[Value, ...] = ()
    inputs: tuple[str, ...] = ()
    hidden: bool = False
    needs: Needs | None = None
    grace_ms: int = 0
    cron: str = ""
    zone: str = ""
    schedule: Schedule | None = None
    schedule_id: str | None = None
    scheduled_at_ms: int | None = None
    stdout: str = ""
    stderr: str = ""
    replaced_by: str | None = None
    paused: bool = False
    surroundings_digest: str = ""
    read: ReadInfo | None = None

    @property
    def last_attempt(self) -> Attempt | None:
        """The current or latest attempt; None if there was none."""
        return self.attempts[-1] if self.attempts else None


class Job(ReadResult):
    """A group of tasks that were submitted together, with the number of tasks in each state.

    The numbers include the earlier tasks that it reuses, and each task is replaced by its newest retry.

    Attributes:
        kind: the kind of all tasks of an array; empty for a graph.
        max_failures: when this many tasks have failed, the others are cancelled; 0 means no limit.
        max_running: how many of its tasks may run at the same time; 0 means no limit.
        stopping: whether it was cancelled or had too many failures, so that no more of its tasks start.
        graph: whether its tasks depend on each other.
        paused: whether some or all of its unfinished tasks are paused.
        reused_count: how many of `total` it reuses, as a job of ``--resume`` or of a retry.
        evicted_count: how many of `total` were evicted or purged, with their results. Always 0 in `Client.jobs`.
        args: the arguments of an array, with their placeholders. `Client.jobs` leaves them out.
        read: how fresh this answer is.
        title: its name, or else the program and the arguments of its tasks.
    """

    job_id: str
    name: str
    kind: str
    submitted_at_ms: int | None
    finished_at_ms: int | None
    total: int
    pending: int
    running: int
    succeeded: int
    failed: int
    cancelled: int
    max_failures: int
    first_task_id: int
    changed_index: int
    stopping: bool = False
    graph: bool = False
    max_running: int = 0
    args: tuple[str, ...] = ()
    read: ReadInfo | None = None
    title: str = ""
    owner: str = ""
    usage: Usage | None = None
    paused: bool = False
    reused_count: int = 0
    evicted_count: int = 0

    @property
    def task_ids(self) -> tuple[str, ...]:
        """The ids of its own tasks, in the order of their indices or positions. See also `current_task_ids`."""
        return tuple(f"t{self.first_task_id + offset}" for offset in range(self.total - self.reused_count))

    @property
    def ended(self) -> int:
        """How many of its tasks have ended."""
        return self.succeeded + self.failed + self.cancelled


class WhoAmI(Record):
    """A client as the cluster knows it.

    Attributes:
        role: viewer, submitter, operator, or attempt inside of a task.
        owner: the owner of the tasks that it submits: the name of its invitation, or the owner of the task in which it
            runs. With the cluster's token, this is the name of the user.
    """

    role: str
    owner: str


class ExecutingRow(Record):
    """An occupied slot and the task on it."""

    node: str
    slot: int
    task_id: str
    task: str
    attempt: int
    fencing_token: FencingToken
    elapsed_ms: int
    progress: float | None  # 0 to 1; None: unknown
    message: str
    stopping: bool
    owner: str = ""


class FreeNodeRow(Record):
    """A node that is up and has a free slot."""

    node: str
    role: str
    slots_free: int
    slots: int
    last_seen_ms: int | None


class JobRow(Record):
    """A job whose tasks have not all ended, with the number of its tasks in each state.

    Attributes:
        task: its name, or else the program and the arguments of its tasks.
        left_ms: about how long it takes until all of its tasks have ended; None if that is unknown.
    """

    job_id: str
    task: str
    total: int
    pending: int
    running: int
    succeeded: int
    failed: int
    cancelled: int
    left_ms: int | None
    owner: str = ""
    paused: bool = False


POOL_LABEL = "pool"
TICKET_LABEL = "ticket"
"""A random value that connects an allocation of a pool with its worker. The engine's id is not known in advance."""


class NodeRow(Record):
    """A node as the cluster records it.

    Attributes:
        role: voter, learner, worker or removed.
        raft_role: leader, follower, ...; ``unknown`` if the node did not answer.
        pid: the id of its process; None if the node did not answer.
        last_seen_ms: how long ago the leader last heard from it; None if it never did.
        drain_deadline_ms: when the tasks that still run on a draining node go back to the queue.
        reserved: how many attempts wait until a slot of this node is free.
        lease_left_ms: if the node stays silent, the first of its tasks starts on another node after this time. None if
            a follower answered.
        memory_mib, gpus: the memory and the number of GPUs that it offers.
        memory_free_mib, gpus_free: how much of these its running tasks have not asked for.
    """

    name: str
    store_id: str
    role: str
    raft_role: str
    health: str
    eligibility: str
    address: str
    pid: int | None
    incarnation: int
    slots: int
    slots_free: int
    kinds: tuple[str, ...]
    last_seen_ms: int | None
    reachable: bool
    labels: Mapping[str, str] = field(default_factory=dict)
    drain_deadline_ms: int | None = None
    reserved: int = 0
    lease_left_ms: int | None = None
    memory_mib: int = 0
    memory_free_mib: int = 0
    gpus: int = 0
    gpus_free: float = 0

    @property
    def is_member(self) -> bool:
        """Whether the node has a copy of the log and can answer requests about the cluster."""
        return self.role in ("voter", "learner")

    @property
    def is_removed(self) -> bool:
        """Whether the node was removed from the cluster. Its record disappears when its lease has ended."""
        return self.role == "removed"

    @property
    def is_in_pool(self) -> bool:
        """Whether ``raftctl pool`` has started this worker, and so replaces it if it is lost."""
        return self.role == "worker" and self.labels.keys() >= {POOL_LABEL, TICKET_LABEL}

    @property
    def is_missing(self) -> bool:
        """Whether the node should be up, and is not. That excludes workers of pools, and those that were stopped."""
        return self.health not in ("up", "stopped") and not self.is_removed and not self.is_in_pool


class Quorum(Record):
    """The number of voters, how many of them are up, and whether that is a majority."""

    voters: int
    up: int
    ok: bool


class Status(Record):
    """The state of the whole cluster: nodes, running tasks, queue.

    Attributes:
        next_pending: the first tasks in the queue.
        recent: the tasks that ended last, the latest first.
        failures: the tasks that failed last, the latest first.
        jobs: the oldest jobs whose tasks have not all ended.
        job_count: how many such jobs there are.
        schedules, scheduled: the schedules that are due next, and the number of all schedules.
        needs_memory, needs_gpus: whether a task that runs or could start asks for memory, or for GPUs.
        blobs_with_too_few_copies, lost_blobs: how many blobs are on fewer than a majority of the voters, and how many
            others have no copy at all.
    """

    cluster_id: str
    leader: str | None
    term: int
    commit_index: int
    quorum: Quorum
    read: ReadInfo
    executing: tuple[ExecutingRow, ...]
    free_nodes: tuple[FreeNodeRow, ...]
    nodes: tuple[NodeRow, ...]
    pending: int
    running: int
    succeeded: int
    failed: int
    cancelled: int
    next_pending: tuple[Task, ...]
    recent: tuple[Task, ...]
    failures: tuple[Task, ...] = ()
    jobs: tuple[JobRow, ...] = ()
    job_count: int = 0
    schedules: tuple[Task, ...] = ()
    scheduled: int = 0
    needs_memory: bool = False
    needs_gpus: bool = False
    paused: int = 0
    blobs_with_too_few_copies: int = 0
    lost_blobs: int = 0


class Change(Record):
    """One change of the cluster's state.

    Attributes:
        index: the index of the log entry that made the change.
        change: submitted, running, succeeded, failed, cancelled, retrying, stopping, node_up, node_updated,
            node_unreachable, node_lost, node_stopped, node_removed, leader, job_submitted, job_stopping or
            job_finished. For a schedule: fired, reset or skipped. Also paused, resumed, job_paused and job_resumed.
        task: the task after the change; None for a change of a node or job.
        by: who has caused it: a person, a user or a task such as ``t17``. Empty if the cluster itself did.
    """

    index: int
    time_ms: int | None
    change: str
    task: Task | None
    node: str
    message: str
    by: str = ""


class WatchBatch(Record):
    """The next changes of a watch.

    Attributes:
        next_index: the log index at which a later watch can continue.
        gap: whether changes before this batch are missing, because the cluster no longer keeps them. Then read the
            current state again.
        interruption: why the stream broke, if it did; the watch reconnects by itself.
    """

    changes: tuple[Change, ...]
    next_index: int
    gap: bool = False
    interruption: str | None = None


class LogChunk(Record):
    """A piece of a task's output.

    Attributes:
        offset: its position in the stream, in bytes.
        left_out_bytes: if not 0, this many bytes were not kept because the output was too long; `data` is then
            empty.
        superseded: whether a later attempt has replaced the attempt that wrote this output.
    """

    stream: OutputStream
    data: bytes
    node: str
    attempt: int
    offset: int
    left_out_bytes: int = 0
    superseded: bool = False


class BlobStat(Record):
    """A blob in the cluster.

    Attributes:
        holders: the nodes that have it. If there are none, it is lost.
        local: whether the node that answered has it.
        names: its names.
        user_count: how many tasks and names refer to it. If there are none, the cluster deletes the blob after a while.
        task_ids: up to 10 of these tasks; only for a lost blob in ``blobs(lacking=True)``.
    """

    blob: BlobRef
    holders: tuple[str, ...]
    local: bool
    names: tuple[str, ...] = ()
    user_count: int = 0
    task_ids: tuple[str, ...] = ()


class Purged(Record):
    """How many records a purge has deleted, and why it could not delete some of the given tasks and jobs."""

    count: int
    refused: tuple[tuple[str, Exception], ...]


class NodeVerdict(Record):
    """Whether one node could run a waiting task.

    Attributes:
        fits: whether the node could run the task now or later, when slots become free.
        available: whether the node could run the task now.
        reasons: why the node cannot run the task, one for each requirement that it does not meet.
    """

    node: str
    fits: bool
    available: bool
    reasons: tuple[str, ...]


class Explanation(Record):
    """Why a task has not started, or where it runs.

    Attributes:
        waits: the things that must happen before the task can start, in this order.
        ahead_count: how many tasks that could run on the same nodes are before this one in the queue.
    """

    task: Task
    summary: str
    waits: tuple[str, ...]
    ahead_count: int
    nodes: tuple[NodeVerdict, ...]
    read: ReadInfo


class WaitingClass(Record):
    """Tasks that may start now, and that need the same from a node.

    Attributes:
        task_id: one of them.
        reasons: why the worker of the question could not run them; empty if it could.
    """

    task_id: str
    count: int
    reasons: tuple[str, ...]


class Demand(Record):
    """The tasks that wait for a slot.

    Attributes:
        workers: how many more workers they would fill now, within their limits. The cluster counts up to 32.
    """

    classes: tuple[WaitingClass, ...]
    workers: int


def now_ms(read: ReadInfo | None = None) -> int:
    """Return the current time in Unix milliseconds.

    If `read` describes an answer of the cluster, return the cluster's time when it sent that answer.
    """
    return time.time_ns() // 1_000_000 if read is None or read.date_ms is None else read.date_ms
