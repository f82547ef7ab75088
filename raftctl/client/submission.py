"""What a client submits: tasks, job arrays and task graphs."""

from collections.abc import Iterable, Mapping
from operator import attrgetter
from os import PathLike
from typing import Any

from msgspec import field
from msgspec.structs import astuple, force_setattr

from raftctl.base.arguments import Coerced, Duration, coerce_argument, coerce_fields, to_ms
from raftctl.base.record import Record
from raftctl.client.models import Condition, Dependency, Selector, selector_text
from raftctl.client.process.user import current_user
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import Backoff

# Type checkers only accept Any as the default of a `Takes` field.
_EMPTY: Any = ()
_NONE: Any = None


class Submission(Record):
    """The specification of a task or, with `array`, a job array.

    Durations are seconds or a ``timedelta``.

    Attributes:
        kind: the task kind, such as ``shell`` or ``sleep``; see ``raftctl submit --help``.
        args: a list or tuple of arguments. In a job array, ``{}`` expands to the index.
        stdin: the task's standard input.
        env: environment variables. Values may be secrets: they never appear in the Raft log or in responses.
        name: displayed instead of the kind and arguments. Must not be a selector such as ``1`` or ``last``.
        priority: higher-priority tasks start first.
        retries: the maximum number of retries after an error or timeout. Node loss does not count.
        backoff: the first and the maximum retry delay, such as ``(1, 60)``; None uses the cluster default.
        run_timeout: the time limit per attempt; 0 means unlimited.
        queue_timeout: the maximum wait for a free slot before the first attempt; 0 means unlimited.
        delay: the minimum delay before starting.
        after: dependencies, as selectors with optional conditions: ``"t1"`` or ``[accepted, "j2:any"]``.
        require: required node labels.
        cpus: the number of slots to occupy, all on one node.
        array: run one task per index of an `ArrayRange`, or of a range such as ``range(3)``.
        request_id: the idempotency key: submissions with the same id create only one task. Generated if empty.
        owner: the submitting user. Only honoured with the cluster token; otherwise see `Client.whoami`.
        files: input files as blob digests by file name, from `Client.upload_files`. The blobs are retained until the
            task succeeds or is evicted.
        outputs: output file names or glob patterns, such as ``frame_*.png``, relative to the private directory that the
            task then runs in. The task fails if a pattern matches nothing.
        client: a client name to tie the task to. The task is cancelled if that client stops calling `keep_alive`. If
            empty, the task is detached.
        cwd: the working directory, or ``private`` for an empty temporary one. Defaults to this process's working
            directory, if it exists on the node.
        inherit_env: environment variables to forward to other machines, as names or patterns such as ``("API_KEY",
            "AWS_*")``. Local nodes always receive the full environment.
        complete_output: retain all output until it is read with `logs(..., consume=True)`; a slow reader blocks the
            task. By default, and in a stream that is redirected to a file, long output is truncated in the middle.
        inputs: output files of upstream tasks, such as ``("t17:model.bin", "j3:*.csv")``. The task waits for them to
            succeed, and the files are staged like `files`. In a `Graph`, ``#0:model.bin`` refers to the first task. If
            names collide, each file goes in a directory named after its task's index or id: ``7/out.csv``.
        mem: the memory request, such as ``"8G"``, rounded up by at most an eighth. Exceeding it fails the task.
        gpus: the GPU request; 0.5 shares a GPU. Assigned GPUs are listed in ``CUDA_VISIBLE_DEVICES``.
        limits: cluster-wide concurrency limits: ``{"db": 2}`` waits until fewer than 2 ``db`` tasks are running.
        grace: the grace period between SIGTERM and SIGKILL, at most 10 minutes; 0 uses the node's default.
        cron: a cron expression such as ``"30 2 * * *"``. Creates a schedule that runs until cancelled.
        timezone: the time zone for `cron`, such as ``"Europe/Berlin"``. Defaults to the local one.
        stdout: a file on the node for the program's full stdout, such as ``logs/{}.log``. Relative paths are resolved
            against the working directory; the task fails if that is temporary.
        stderr: like `stdout`, for stderr.
        replace: with `cron`, replace your schedule of the same name, inheriting its active run and paused state.
        literal_braces: pass unknown array placeholders such as ``{word}``, unset variables such as ``$f`` for a
            parameter ``f``, and ``:::`` through instead of rejecting them. Known placeholders are still expanded.
    """

    kind: str
    args: Coerced[tuple[str, ...], Iterable[str | PathLike[str]]] = _EMPTY
    stdin: bytes = b""
    env: Mapping[str, str] = field(default_factory=dict)
    name: str = ""
    priority: int = 0
    retries: int = 0
    backoff: Coerced[Backoff | None, tuple[Duration, Duration]] = _NONE
    run_timeout: Duration = 0.0
    queue_timeout: Duration = 0.0
    delay: Duration = 0.0
    after: Coerced[tuple[Dependency, ...], "Dependency | Selector | Iterable[Dependency | Selector]"] = _EMPTY
    require: Mapping[str, str] = field(default_factory=dict)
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
    cpus: int = 1
    mem: str = ""
    gpus: float = 0.0
    limits: Mapping[str, int] = field(default_factory=dict)
    grace: Duration = 0.0
    cron: str = ""
    timezone: str = ""
    stdout: str = ""
    stderr: str = ""
    replace: bool = False
    literal_braces: bool = False

    def __post_init__(self) -> None:
        # Fast path: most submissions need no conversion, and a program may create thousands per second.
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
            raise TypeError(f"Submission: args must be a list, not a string; try: {argv}")
        backoff: object = self.backoff
        if isinstance(backoff, tuple) and len(backoff) == 2:
            delays = coerce_argument("Submission", "backoff", backoff, Iterable[Duration])
            force_setattr(self, "backoff", Backoff(*map(to_ms, delays)))
        if isinstance(array, range):
            force_setattr(self, "array", ArrayRange.of(array))
        after = coerce_argument("Submission", "after", self.after, Iterable[Dependency | Selector])
        force_setattr(self, "after", map(_to_dependency, after))
        coerce_fields(self)
        _validated_types.add(tuple(map(type, astuple(self))))


SUBMISSION_DURATIONS = ("run_timeout", "queue_timeout", "delay", "grace")

_get_collections = attrgetter(
    "after", "env", "require", "files", "limits", "outputs", "inputs", "inherit_env"
)

_validated_types: set[tuple[type, ...]] = set()
"""Field type signatures that have already passed conversion."""


def _to_dependency(value: "Dependency | Selector") -> Dependency:
    if isinstance(value, Dependency):
        return value
    target_id, _, condition = selector_text(value).partition(":")
    return Dependency(target_id, coerce_argument("Submission", "after", condition or "ok", Condition))


class GraphEdge(Record):
    """A dependency within a task graph, identified by its zero-based position in ``Graph.tasks``."""

    position: int
    condition: Condition = Condition.OK

    def __post_init__(self) -> None:
        coerce_fields(self)


class GraphTask(Record):
    """A task in a task graph.

    Attributes:
        submission: the task, without ``request_id`` or ``array``. Its ``after`` lists external dependencies.
        after: dependencies within the graph.
    """

    submission: Submission
    after: Coerced[tuple[GraphEdge, ...], Iterable[GraphEdge]] = _EMPTY

    def __post_init__(self) -> None:
        coerce_fields(self)


class Graph(Record):
    """A task graph (DAG), submitted atomically as one job."""

    tasks: Coerced[tuple[GraphTask, ...], Iterable[GraphTask]]
    name: str = ""
    max_failures: int = 0  # 0: no limit
    request_id: str = ""

    def __post_init__(self) -> None:
        coerce_fields(self)
