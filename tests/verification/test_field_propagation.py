"""Every field of every record propagates to all representations that need it.

Replicated records are logged, snapshotted, packed when their task finishes, sent to clients and printed as JSON. A step
that omits a field loses its value silently, so each field is listed below with its steps. For each step, two records
that differ only in that field must produce different results. Reversible steps must also round-trip.

A new field fails the test until it is listed and every step preserves it.
"""

import json
import types
import typing
from collections.abc import Callable, Iterator
from enum import Enum
from importlib import import_module
from itertools import chain, product
from pkgutil import iter_modules
from typing import Any, get_args, get_origin

import pytest
from msgspec import Struct
from msgspec.structs import fields, replace

import raftd.spec
from raftctl.client import models, wire
from raftctl.client.submission import Graph, Submission
from raftctl.views import data
from raftd.base.attempt_stats import AttemptStats, Usage
from raftd.base.formats import FORMAT
from raftd.codec.api import decode_submission, encode_job, encode_task
from raftd.codec.entries import (
    decode_batch,
    decode_bootstrap,
    decode_conf_change,
    encode_batch,
    encode_bootstrap,
    encode_conf_change,
)
from raftd.codec.snapshot import decode_snapshot, encode_snapshot
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.rules.request_ids import request_digest
from raftd.scheduler.state import commands, members, model
from raftd.scheduler.state.model import (
    Attempt,
    AttemptOutcome,
    Dependency,
    Job,
    StopReason,
    Task,
    TaskSpec,
    TaskState,
)
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.tables import pack, unpack
from raftd.scheduler.state.wall_clock import WallClock
from raftd.spec.arrays import ArrayRange, Parameter, Value
from raftd.spec.encoding import Record, SparseRecord
from raftd.spec.records import Backoff, BlobRef, FencingToken
from raftd.spec.resources import Resources
from raftd.spec.settings import Settings
from tests.raftd.codec.formats import previous_format
from tests.raftd.scheduler.invariants import state_hash
from tests.raftd.scheduler.world import SchedulerWorld

# Steps that a field must survive: `log` (the command encoding), `snapshot`, `hash` (the state hash used by tests and
# the simulator), `packed` (a finished task's compact form), `digest` (the request digest for deduplication), `api` (the
# protobuf message), `sdk` (the SDK model) and `json` (the output of -o json).
CLIENT_STEPS = "api sdk json"
STORAGE_STEPS = "snapshot hash"

# Record type -> space-separated field names -> the steps that must preserve them.
FIELD_STEPS: dict[type[Struct], dict[str, str]] = {
    TaskSpec: {
        "kind args env name priority retries run_timeout_ms queue_timeout_ms require slots owner files "
        "outputs inputs": (f"log digest {STORAGE_STEPS} packed {CLIENT_STEPS}"),
        "backoff resources grace_ms cron timezone stdout stderr": f"log digest {STORAGE_STEPS} packed {CLIENT_STEPS}",
        "client": f"log digest {STORAGE_STEPS} packed api",
        "payload delay_ms complete_output": f"log digest {STORAGE_STEPS} packed",
        "schedule_id scheduled_wall_ms paused": f"log {STORAGE_STEPS} packed {CLIENT_STEPS}",
        "submitter_id shell payload_ref received": f"log {STORAGE_STEPS} packed",
    },
    Task: {
        "id state job_id array_index request_id submitted_at_ms finished_at_ms attempts failures crashes result reason "
        "output_files values": f"{STORAGE_STEPS} packed {CLIENT_STEPS}",
        "changed_index": f"{STORAGE_STEPS} packed api sdk",
        "spec schedule": f"{STORAGE_STEPS} packed {CLIENT_STEPS}",
        "not_before_ms after": f"{STORAGE_STEPS} {CLIENT_STEPS}",
        "uncharged_attempts upstream_failed attempts_before_retry input_waits oom_limits": f"{STORAGE_STEPS} packed",
        "stored": STORAGE_STEPS,
    },
    Attempt: {
        "number node slot token occupied_at_ms started_at_ms finished_at_ms outcome reason stopping extra_slots "
        "stats": f"{STORAGE_STEPS} packed {CLIENT_STEPS}",
        "incarnation gpus": f"{STORAGE_STEPS} packed {CLIENT_STEPS}",
        "token_verifier": f"{STORAGE_STEPS} packed",
    },
    AttemptStats: {
        "exit_status usage stdout_bytes stderr_bytes "
        "undeclared_files_deleted": f"{STORAGE_STEPS} packed {CLIENT_STEPS}",
        "killed_after_grace": f"{STORAGE_STEPS} packed",
    },
    Dependency: {"target job condition": f"log digest {STORAGE_STEPS} {CLIENT_STEPS}"},
    Job: {
        "id name kind max_failures max_running first_task_id total pending running succeeded failed cancelled stopping "
        "submitted_at_ms finished_at_ms usage": f"{STORAGE_STEPS} {CLIENT_STEPS}",
        "owner paused": f"{STORAGE_STEPS} {CLIENT_STEPS}",
        "changed_index": f"{STORAGE_STEPS} api sdk",
        "min_queue_deadline_ms evicted_count unmaterialized retained_files size_bytes": STORAGE_STEPS,
        "unmaterialized_cancelled retried priority": STORAGE_STEPS,
    },
    model.LargeArray: {
        "job_id request_id spec array after values_bytes released_at_ms upstream_failed": STORAGE_STEPS
    },
    model.PendingRetry: {"request_id job_id owner memory_mib worklist": STORAGE_STEPS},
    model.Node: {
        "name store_id incarnation role labels kinds address health eligibility executing changed_index "
        "operator_labels drain_deadline_ms prefetched out_of_memory_at_ms waiting added_slots finished_at_ms "
        "invitation revocation temporary expires_at_ms stopped evict_at_ms down_at_ms machine_id": STORAGE_STEPS,
    },
    Settings: {
        "max_args_bytes max_queue "
        "array_window request_retention_ms max_finished_tasks "
        "task_retention_ms crash_limit "
        "lease_ms ageing_ms placement max_dependencies max_graph_tasks "
        "prefetch_depth blob_retention_ms client_timeout_ms max_queue_bytes max_queue_memory_bytes "
        "cordon_new_nodes": STORAGE_STEPS,
    },
    model.RequestRecord: {
        "request_id digest first_task_id count job_id expires_at_ms has_age retry": STORAGE_STEPS,
        "number": "",
    },
    model.BlobRecord: {"ref locations used_at_ms is_payload last_removed unreadable": STORAGE_STEPS},
    model.BlobName: {"name digest removed": STORAGE_STEPS},
    model.Invitation: {"name role token_digest expires_at_ms revoked": STORAGE_STEPS},
    model.Keys: {"trusted new removed_count": STORAGE_STEPS},
    members.MemberRecord: {"name store_id address status promote replaces by decommissioning": STORAGE_STEPS},
    members.Bootstrap: {"cluster_id epoch members": f"log {STORAGE_STEPS}"},
    members.Member: {"name store_id address voter": f"log {STORAGE_STEPS}"},
}

# Fields that may change after a record was created, or that refer to other records.
MUTABLE_FIELDS: dict[type[Struct], str] = {
    Task: "id job_id state not_before_ms attempts failures "
    "crashes uncharged_attempts result reason finished_at_ms changed_index "
    "after output_files stored schedule upstream_failed attempts_before_retry input_waits oom_limits",
    Attempt: "number node slot incarnation token occupied_at_ms started_at_ms finished_at_ms outcome reason stopping "
    "extra_slots token_verifier gpus stats",
    Job: "id first_task_id total pending running succeeded failed cancelled evicted_count stopping finished_at_ms "
    "changed_index unmaterialized retained_files usage unmaterialized_cancelled retried",
    model.Node: "name store_id incarnation role health eligibility executing changed_index prefetched "
    "waiting added_slots finished_at_ms invitation revocation stopped evict_at_ms down_at_ms",
}

# Small values that are tested only as parts of the records in `FIELD_STEPS`.
NESTED_RECORDS = {
    FencingToken,
    BlobRef,
    model.OomLimit,
    model.ReceivedFile,
    model.RetryResult,
    ArrayRange,
    Backoff,
    Resources,
    Usage,
    Parameter,
    model.Schedule,
    Value,
}


def field_names(record: type[Struct]) -> list[str]:
    return [field.name for field in fields(record)]


def propagation_cases() -> Iterator[tuple[type[Struct], str, str]]:
    for record, groups in FIELD_STEPS.items():
        for names, steps in groups.items():
            for name, step in product(names.split(), steps.split()):
                yield record, name, step


def record_types(module: types.ModuleType) -> list[type[Struct]]:
    return [
        member
        for member in vars(module).values()
        if isinstance(member, type)
        and member.__module__.startswith(module.__name__)
        and issubclass(member, Record)
    ]


def test_every_record_field_is_listed() -> None:
    spec_modules = [import_module(module.name) for module in iter_modules(raftd.spec.__path__, "raftd.spec.")]
    records: set[Any] = {
        AttemptStats,
        *chain.from_iterable(map(record_types, (model, members, *spec_modules))),
    }
    records -= {*NESTED_RECORDS, Record, SparseRecord}
    assert records == set(FIELD_STEPS)
    for record in records:
        listed_names = " ".join(FIELD_STEPS[record]).split()
        assert sorted(listed_names) == sorted(field_names(record)), f"{record.__name__}: list each field once"


@pytest.mark.parametrize(
    ("record", "name", "step"), [*propagation_cases()], ids=lambda part: getattr(part, "__name__", part)
)
def test_step_preserves_field(record: type[Struct], name: str, step: str) -> None:
    original = BASE_RECORDS[record]
    changed = with_changed_field(original, name)
    convert = STEPS[step]
    assert convert(wrap_in_record(original)) != convert(wrap_in_record(changed)), (
        f"{step} omits {record.__name__}.{name}"
    )


def immutable_fields() -> Iterator[tuple[type[Struct], str]]:
    for record, mutable in MUTABLE_FIELDS.items():
        yield from ((record, name) for name in field_names(record) if name not in mutable.split())


@pytest.mark.parametrize(
    ("record", "name"), [*immutable_fields()], ids=lambda part: getattr(part, "__name__", part)
)
def test_state_transitions_preserve_immutable_field(record: type[Struct], name: str) -> None:
    """Run a task through its lifecycle, and check a field of the task, its attempt, its job or its node."""
    world = SchedulerWorld(["n1"])
    upstream_id = world.submit()
    task_id = world.submit_after(Dependency(upstream_id), count=1).first_task_id

    def get_records() -> dict[type, Any]:
        task = world.task(task_id)
        return {
            Task: task,
            Job: world.state.jobs[1],
            model.Node: world.state.nodes["n1"],
            Attempt: task.attempts[-1] if task.attempts else None,
        }

    def set_field() -> object:
        changed = with_changed_field(get_records()[record], name)
        task = world.task(task_id)
        match changed:
            case Task():
                world.state.replace_task(task, changed)
            case Attempt():
                world.state.replace_task(task, replace(task, attempts=(changed,)))
            case Job():
                world.state.put_job(changed)
            case model.Node():
                world.state.put_node(changed)
        world.machine.state = State.thaw(world.state.freeze())  # no rule changes a name, so rebuild its index
        return getattr(changed, name)

    # An attempt does not exist until the task is prefetched, so its field is set later.
    expected = None if record is Attempt else set_field()
    world.run(upstream_id)  # unblocks the task
    blocker_id = world.submit()
    world.occupy(blocker_id)
    world.prefetch(task_id)
    if record is Attempt:
        expected = set_field()

    world.vacate(blocker_id)  # frees the slot, so the prefetched task starts
    world.stop(task_id, StopReason.DRAINED)
    world.vacate(task_id, AttemptOutcome.CANCELLED)  # requeues the task
    world.cancel(task_id)

    assert get_records()[Task].state is TaskState.CANCELLED
    assert getattr(get_records()[record], name) == expected, (
        f"a state transition lost {record.__name__}.{name}"
    )


@previous_format()
def test_snapshot_preserves_integer_state_fields() -> None:
    for name in State.__slots__:
        state = State()
        before = b"".join(encode_snapshot(state.freeze()))
        if isinstance(getattr(state, name), int):
            value = FORMAT - 1 if name == "format" else 7
            setattr(state, name, value)
            snapshot = b"".join(encode_snapshot(state.freeze()))
            assert snapshot != before, f"a snapshot loses {name}"
            assert getattr(decode_snapshot([snapshot]), name) == value


def test_every_command_round_trips() -> None:
    for command in get_args(commands.Command):
        value = populate(command, only_required=True)
        for name in field_names(command):
            hint = typing.get_type_hints(command)[name]
            changed = replace(value, **{name: different_value(hint, getattr(value, name))})
            batch = commands.Batch(commands.Header(cluster_time_ms=5, random_u64=6, wall_ms=7), (changed,))
            assert decode_batch(encode_batch(batch)) == batch, f"{command.__name__}.{name}"


def test_membership_change_round_trips() -> None:
    change = populate(commands.MembershipChange)
    assert decode_conf_change(encode_conf_change((change,))) == (change,)


def test_submit_command_preserves_submission_fields() -> None:
    # The runtime environment is sent outside the log, and only the client checks braces.
    excluded = {"cwd", "env", "inherit_env", "literal_braces"}
    hints = typing.get_type_hints(Submission)
    sample_values: dict[str, Any] = {
        "array": ArrayRange(3, 9),
        "after": (models.Dependency("j4"),),
        "each": ArrayRange.each([1]),
    }
    sample_values |= dict.fromkeys(("run_timeout", "queue_timeout", "delay", "grace"), 1.5)
    sample_values |= {"mem": "8G", "gpus": 0.5, "limits": {"db": 2}, "cron": "30 2 * * *"}

    for name in {field.name for field in fields(Submission)} - excluded:
        original = Submission(
            "noop", ["{}"], request_id="r", array="0-1" if name.startswith("max_") else None
        )
        value = sample_values.get(name) or different_value(hints[name], getattr(original, name))
        changed = replace(original, **{name: value})
        assert to_command(original) != to_command(changed), f"a submission omits {name}"

        [graph_task] = wire.encode_graph(Graph({"a": Submission("noop")}), [wire.LinkedTask(changed)]).tasks
        assert graph_task.submission == wire.encode_submission(changed), f"a graph omits {name}"


# --- steps -----------------------------------------------------------------------------------------------------------


def to_command(submission: Submission) -> commands.Submit:
    return decode_submission(wire.encode_submission(submission), created_ms=0)


def make_state_with(record: Any) -> State:
    state = State()
    match record:
        case Task():
            state.tasks.put(record.id, record)
        case Job():
            state.jobs.put(record.id, record)
        case model.Node():
            state.nodes[record.name] = record
        case Settings():
            state.settings = record
        case model.RequestRecord():
            state.requests.add(record)
        case model.BlobRecord():
            state.put_blob(record)
        case model.BlobName():
            state.put_blob_name(record)
        case model.PendingRetry():
            state.retries[record.request_id] = record
        case model.LargeArray():
            state.put_job(replace(JOB, id=record.job_id))
            state.add_large_array(record)
        case model.Invitation():
            state.invitations = (record,)
        case model.Keys():
            state.keys = record
        case members.MemberRecord():
            state.members = (record,)
        case members.Bootstrap():
            state.bootstrap = record
        case _:
            raise TypeError(f"no table holds {record!r}")
    return state


def through_log(record: Any) -> object:
    if isinstance(record, members.Bootstrap):
        assert decode_bootstrap(encode_bootstrap(record)) == record
        return encode_bootstrap(record)
    submit = commands.Submit("r", digest=b"", created_ms=0, spec=record.spec, array=None, after=record.after)
    batch = commands.Batch(commands.Header(cluster_time_ms=1, random_u64=1), (submit,))
    assert decode_batch(encode_batch(batch)) == batch
    return encode_batch(batch)


def through_snapshot(record: Any) -> object:
    frozen = make_state_with(record).freeze()
    snapshot = b"".join(encode_snapshot(frozen))
    assert decode_snapshot([snapshot]).freeze() == frozen
    return snapshot


def through_packing(task: Task) -> object:
    finished = replace(
        task, state=TaskState.SUCCEEDED if task.state is TaskState.PENDING else TaskState.FAILED, after=()
    )
    assert unpack(pack(finished)) == finished
    return pack(finished)


def through_api(record: Any) -> Any:
    return (
        encode_job(record, WallClock(), TaskSpec("noop"))
        if isinstance(record, Job)
        else encode_task(record, WallClock())
    )


def through_sdk(record: Any) -> Any:
    message = through_api(record)
    return wire.decode_job(message, pb.ReadInfo()) if isinstance(record, Job) else wire.decode_task(message)


def through_json(record: Any) -> str:
    value = through_sdk(record)
    return json.dumps(data.dump_job(value) if isinstance(record, Job) else data.dump_task(value))


STEPS: dict[str, Callable[[Any], object]] = {
    "log": through_log,
    "digest": lambda task: request_digest(task.spec, array=None, after=task.after),
    "snapshot": through_snapshot,
    "hash": lambda record: state_hash(make_state_with(record)),
    "packed": through_packing,
    "api": through_api,
    "sdk": through_sdk,
    "json": through_json,
}


# --- values ----------------------------------------------------------------------------------------------------------


def different_value(hint: Any, current: object = None) -> Any:
    """Return a value of this type that differs from the current value and from common defaults."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin in (types.UnionType, typing.Union):
        return next(
            different_value(argument, current) for argument in arguments if argument is not type(None)
        )
    if origin is tuple:
        is_variadic = arguments[1:] == (...,)
        items = tuple(different_value(argument) for argument in (arguments[:1] if is_variadic else arguments))
        return items if items != current else items + items
    if isinstance(hint, type):
        if issubclass(hint, Enum):
            first, *others = hint  # the first member is usually the default
            return next(member for member in [*others, first] if member is not current)
        if issubclass(hint, Struct):
            return populate(hint)
        if hint is bool:
            return not current
        if hint is int:
            return 7 if current != 7 else 8
        if hint is str:
            is_digest = isinstance(current, str) and len(current) == 64
            return "ab" * 32 if is_digest else f"{current}-other"
        if hint is bytes:
            return b"other"
    if origin is not None and issubclass(origin, typing.cast(type, typing.Mapping)):
        return {"name": "value"}
    raise TypeError(f"no sample value for type {hint!r}")


def with_changed_field(record: Any, name: str) -> Any:
    """Return a copy of the record with a different value in this field."""
    hint = typing.get_type_hints(type(record))[name]
    other = ALTERNATIVE_VALUES.get((type(record), name)) or different_value(hint, getattr(record, name))
    return replace(record, **{name: other})


def populate(record: type[Struct], *, only_required: bool = False) -> Any:
    """Return a record in which no field has its default value."""
    hints = typing.get_type_hints(record)
    names = [field.name for field in fields(record) if not only_required or field.required]
    values = {name: different_value(hints[name]) for name in names}
    if "digest" in values and record in NESTED_RECORDS:
        values["digest"] = "cd" * 32
    return record(**values)


ATTEMPT = Attempt(number=1, node="n1", slot=0, incarnation=1, token=FencingToken(1, 1), occupied_at_ms=1)
JOB = Job(
    id=1,
    name="",
    kind="noop",
    max_failures=0,
    first_task_id=1,
    total=2,
    pending=2,
    running=0,
    succeeded=0,
    failed=0,
    cancelled=0,
    evicted_count=0,
    stopping=False,
    submitted_at_ms=5,
    finished_at_ms=0,
    changed_index=1,
)
TASK = Task(
    id=1,
    spec=TaskSpec("noop"),
    state=TaskState.PENDING,
    job_id=None,
    array_index=None,
    request_id="r",
    submitted_at_ms=5,
    not_before_ms=0,
    attempts=(),
    failures=0,
    crashes=0,
    uncharged_attempts=0,
    result=None,
    reason=None,
    finished_at_ms=0,
    changed_index=1,
)
MEMBER = members.Member("n1", store_id=1, address="a:1")
BOOTSTRAP = members.Bootstrap(cluster_id=1, epoch=1, members=(MEMBER,))

BASE_RECORDS: dict[type, Any] = {
    TaskSpec: TASK.spec,
    Task: TASK,
    Attempt: ATTEMPT,
    AttemptStats: AttemptStats(),
    Dependency: Dependency(1),
    Job: JOB,
    model.Node: replace(populate(model.Node), executing=(None, None), prefetched=()),
    Settings: Settings(),
    model.RequestRecord: model.RequestRecord(
        "r", b"digest", first_task_id=1, count=1, job_id=None, expires_at_ms=5, has_age=False
    ),
    model.BlobRecord: model.BlobRecord(BlobRef("ab" * 32, size_bytes=1), ("n1",)),
    model.BlobName: model.BlobName("scene", "cd" * 32),
    model.LargeArray: model.LargeArray(
        job_id=1, request_id="r", spec=TASK.spec, array=ArrayRange(0, 9), after=(), values_bytes=0
    ),
    model.Invitation: model.Invitation("anna", "operator", b"digest"),
    model.PendingRetry: model.PendingRetry("r", job_id=None, owner="anna", memory_mib=0, worklist=(1,)),
    model.Keys: model.Keys(),
    members.MemberRecord: members.MemberRecord(
        "n1", store_id=1, address="a:1", status=members.MemberStatus.VOTER
    ),
    members.Bootstrap: BOOTSTRAP,
    members.Member: MEMBER,
}

# Overrides for `with_changed_field`, where an arbitrary value would contradict the record's other fields.
ALTERNATIVE_VALUES: dict[tuple[type, str], Any] = {
    (Task, "state"): TaskState.SUCCEEDED,
    (Task, "stored"): ("ef" * 32,),
    (Task, "spec"): TaskSpec("noop", name="other"),
    (TaskSpec, "files"): (("scene.xml", "cd" * 32),),
    (model.Node, "executing"): (None, None, None),
    (model.Node, "prefetched"): ((), (7,)),
}


def wrap_in_record(value: Any) -> Any:
    """Wrap a value in its top-level record, such as an attempt in a task."""
    match value:
        case TaskSpec():
            return replace(TASK, spec=value)
        case Attempt():
            return replace(TASK, attempts=(value,))
        case AttemptStats():
            return wrap_in_record(replace(ATTEMPT, stats=value))
        case Dependency():
            return replace(TASK, after=(value,))
        case members.Member():
            return replace(BOOTSTRAP, members=(value,))
        case _:
            return value
