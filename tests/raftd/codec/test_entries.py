"""Tests for log entry encoding, including golden files from older builds.

On the wire, an entry is (header, commands), and a command is its tag followed by its fields in order.
``golden(name, data)`` returns the bytes that a released format wrote, or ``data`` if the format is not released yet.
"""

from typing import Any, get_args

import pytest

from raftd import __version__
from raftd.base.formats import BASE_FORMAT, FORMAT, release_number
from raftd.codec.entries import (
    decode_batch,
    encode_batch,
)
from raftd.errors import IncompatibleVersion
from raftd.scheduler.state.commands import (
    Batch,
    Cancel,
    ChangeKeys,
    CheckConsistency,
    Collect,
    Command,
    ContinueRetries,
    CountUnderReplicatedOutput,
    DeclareDead,
    DeleteBlobs,
    DeleteNode,
    DropReplicas,
    Evict,
    Expire,
    Fire,
    GraphEdge,
    GraphTask,
    Header,
    Invite,
    MarkStopping,
    NameBlob,
    NodeLost,
    Occupy,
    OccupyNew,
    Purge,
    RecordBackup,
    RecordBlob,
    RegisterNode,
    Release,
    RemoveBlobName,
    Retry,
    RevokeInvitation,
    SetCheckpoint,
    SetDecommissioning,
    SetEligibility,
    SetLabels,
    SetPaused,
    SetPriority,
    SetSettings,
    SetUnreadable,
    SetWaiting,
    Submit,
    SubmitGraph,
    UseFormat,
    Vacate,
    Variant,
)
from raftd.scheduler.state.model import (
    AttemptOutcome,
    Condition,
    Dependency,
    Eligibility,
    Keys,
    NodeRole,
    StopReason,
    TaskSpec,
    TaskState,
)
from raftd.spec.arrays import ArrayRange
from raftd.spec.encoding import encode
from raftd.spec.reasons import Reason
from raftd.spec.records import Backoff, BlobRef, FencingToken
from tests.raftd.codec.golden_files import golden

TOKEN = FencingToken(epoch=2, counter=2**64 - 1)
REF = BlobRef("ab" * 32, size_bytes=12_345)
HEADER = Header(cluster_time_ms=1_800_000_000_000, random_u64=2**64 - 1, release=100)
SPEC = TaskSpec(
    kind="render-tile",
    args=("{}", "ünïcode", ""),
    payload=bytes(range(256)),
    env=(("B", "2"), ("A", "")),
    name="tile",
    priority=-7,
    retries=3,
    backoff=Backoff(first_ms=0, max_ms=5),
    run_timeout_ms=60_000,
    queue_timeout_ms=1,
    delay_ms=2,
    require=(("gpu", "yes"), ("zone", "")),
    slots=3,
)
AFTER = (Dependency(17), Dependency(2**64 - 1, job=True, condition=Condition.ANY))


def make_submit(spec: TaskSpec, array: ArrayRange | None = None, **fields: Any) -> Submit:
    return Submit(request_id="id", digest=b"", created_ms=0, spec=spec, array=array, **fields)


# At least one sample of every command. The values are arbitrary, and often at the limits of their types.
# The golden files of released formats contain these values, so only append to this list.
COMMANDS: list[Command] = [
    RegisterNode(
        name="n1",
        store_id=2**64 - 1,
        incarnation=3,
        role=NodeRole.WORKER,
        slots=4,
        labels=(("zone", "a"),),
        kinds=("noop", "sleep"),
        address="127.0.0.1:7001",
    ),
    Submit(
        "id",
        b"\x00\xff",
        created_ms=1_800_000_000_000,
        spec=SPEC,
        array=ArrayRange(first_index=0, last_index=63, max_failures=3),
    ),
    make_submit(TaskSpec("noop")),
    make_submit(TaskSpec("noop"), ArrayRange(first_index=0, last_index=0)),
    Occupy(task_id=17, node="n1", incarnation=3, slot=0),
    Vacate(
        task_id=17,
        attempt=1,
        token=TOKEN,
        outcome=AttemptOutcome.SUCCEEDED,
        result=b"",
        started_at_ms=1,
        finished_at_ms=2,
    ),
    Vacate(
        task_id=17,
        attempt=1,
        token=TOKEN,
        outcome=AttemptOutcome.SUCCEEDED,
        result=REF,
        blob_locations=("n1", "n2"),
    ),
    Vacate(
        task_id=17,
        attempt=1,
        token=TOKEN,
        outcome=AttemptOutcome.CRASHED,
        reason=Reason("test", text="signal 9"),
    ),
    Cancel(task_id=0),
    Cancel(job_id=3, reason=Reason("test", text="no more")),
    Cancel(),
    MarkStopping(task_id=17, attempt=1, token=TOKEN, reason=StopReason.TIMED_OUT),
    NodeLost("n1", incarnation=3),
    RecordBlob(REF, ("n1",)),
    make_submit(TaskSpec("noop"), after=AFTER),
    SubmitGraph(
        "id",
        b"\x00\xff",
        created_ms=1_800_000_000_000,
        name="diamond",
        tasks=(
            GraphTask(SPEC, after=(), external_after=AFTER, key="train"),
            GraphTask(
                TaskSpec("noop"),
                (GraphEdge(position=0), GraphEdge(position=2**32 - 1, condition=Condition.ANY)),
            ),
        ),
        max_failures=2,
    ),
    SubmitGraph(request_id="", digest=b"", created_ms=0, name="", tasks=()),
    Occupy(task_id=17, node="n1", incarnation=3, slot=0, extra_slots=(1, 3), prefetch=True),
    OccupyNew(position=1, offset=2, node="n1", incarnation=3, slot=4, extra_slots=(5,)),
    Retry(task_id=17, request_id="id", digest=b"\x00\xff", created_ms=1_800_000_000_000),
    Expire(task_id=17),
    Purge(
        task_ids=(1, 2**64 - 1),
        job_ids=(3,),
        finished_before_ms=1_800_000_000_000,
        states=(TaskState.FAILED, TaskState.CANCELLED),
    ),
    Purge(),
    SetEligibility("n1", Eligibility.DRAINING, deadline_ms=1_800_000_000_000),
    SetLabels("n1", (("zone", "a"),), ("gpu",)),
    SetSettings((("ageing_ms", 0), ("max_queue", 2**64 - 1))),
    DeleteNode("n1"),
    SetPriority(priority=-7, task_id=17),
    SetPriority(priority=7, job_id=3),
    DeleteBlobs(("ab" * 32,), immediate=True),
    NameBlob("scene", "ab" * 32),
    RemoveBlobName("scene"),
    make_submit(TaskSpec("noop", files=(("scene.xml", "ab" * 32),))),
    make_submit(
        TaskSpec("noop"),
        ArrayRange(first_index=1, last_index=3, max_failures=0, extra_indexes=(5, 2**53), max_running=4),
    ),
    Retry(task_id=None, request_id="id", digest=b"", created_ms=0, job_id=3),
    Vacate(
        task_id=17,
        attempt=1,
        token=TOKEN,
        outcome=AttemptOutcome.SUCCEEDED,
        output_files=(("frame 1.png", REF), ("plots/", REF)),
    ),
    SetWaiting("n1", incarnation=3, attempts=(TOKEN,)),
    NodeLost("n1", incarnation=3, kept=(TOKEN,)),
    DeclareDead("n1"),
    Invite("anna", "operator", b"\x00\xff", duration_ms=86_400_000),
    RevokeInvitation("anna"),
    make_submit(
        TaskSpec("noop"),
        ArrayRange.each({"lr": [0.1, 0.01], "": ["a b.png", "ü"]}, max_running=2),
    ),
    CheckConsistency(),
    ContinueRetries(),
    UseFormat(4),
    RecordBackup("n1", "anna"),
    ChangeKeys(Keys(), Keys(("old", "new"), "new", removed_count=1), "anna"),
    Fire(
        task_id=17,
        expected_wall_ms=1_800_000_000_000,
        wall_ms=1_800_000_060_000,
        next_wall_ms=1_800_000_120_000,
        missed_count=3,
        is_reset=False,
        error="why",
    ),
    make_submit(
        SPEC,
        variants=(
            Variant("b", b"\x00", created_ms=5, args=("1",), payload=b"x"),
            Variant("c", digest=b"", created_ms=0, args=(), payload=b"", payload_ref=REF),
        ),
    ),
    DropReplicas("n1", ("ab" * 32,)),
    SetUnreadable("n1", ("ab" * 32,), unreadable=True),
    SetDecommissioning("n1", decommissioning=True),
    CountUnderReplicatedOutput("n1", count=2, count_before=1),
    SetPaused(paused=True, job_id=3, by="anna"),
    SetCheckpoint(task_id=17, token=TOKEN, number=2**64 - 1, digest=REF.digest, is_object=True),
    Retry(task_id=17, request_id="id", digest=b"", created_ms=0, fresh=True),
    Retry(task_id=17, request_id="id", digest=b"", created_ms=0, files=(("a", REF.digest),), resume=True),
    Release((17,), (REF.digest,), (18,)),
    Collect(((17, 2**64 - 1),)),
    Evict((17, 18)),
]


@pytest.mark.parametrize("number", range(BASE_FORMAT, FORMAT + 1))
def test_entries_of_older_builds_are_readable(number: int) -> None:
    current_encoding = encode_batch(Batch(HEADER, tuple(COMMANDS)))
    batch = decode_batch(golden(f"entry-{number}", current_encoding))
    assert batch.header.cluster_time_ms == HEADER.cluster_time_ms
    assert batch.header.format == number
    assert list(batch.commands) == COMMANDS[: len(batch.commands)]  # later samples were appended since


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: type(command).__name__)
def test_command_round_trip(command: Command) -> None:
    batch = Batch(HEADER, (command,))
    assert decode_batch(encode_batch(batch)) == batch


def test_equal_batches_have_equal_encodings() -> None:
    batch = Batch(HEADER, tuple(COMMANDS))
    assert decode_batch(encode_batch(batch)) == batch
    assert encode_batch(batch) == encode_batch(decode_batch(encode_batch(batch)))


def test_every_command_has_a_sample() -> None:
    assert {type(command) for command in COMMANDS} == set(get_args(Command))


# Parts for building entries by hand.
RAW_HEADER = (5, 6, FORMAT, 100)  # cluster time, random number, format, release
FUTURE_HEADER = (5, 6, FORMAT + 1, release_number("12.3.4"))
SUBMIT_TAG = 2
NODE_LOST_TAG = 7
SET_ELIGIBILITY_TAG = 14
UNKNOWN_TAG = 99
UNKNOWN_ELIGIBILITY = 99
RAW_NODE_LOST = (NODE_LOST_TAG, "n1", 3, (), 0)  # name, incarnation, kept attempts, last contact


def encode_future_entry(*commands: object) -> bytes:
    """Encode an entry as a future version would."""
    return encode((FUTURE_HEADER, commands))


@pytest.mark.parametrize(
    "data",
    [
        encode_future_entry(),
        encode_future_entry((UNKNOWN_TAG, "of a later version")),
        encode_future_entry((*RAW_NODE_LOST, "a later field")),
    ],
    ids=["no commands", "unknown command", "unknown field"],
)
def test_newer_entry_error_reports_both_versions(data: bytes) -> None:
    with pytest.raises(IncompatibleVersion) as exc_info:
        decode_batch(data)
    assert f"format {FORMAT + 1}" in exc_info.value.message
    assert "12.3.4" in exc_info.value.message
    assert __version__ in exc_info.value.message
    assert "install raftd 12.3.4" in exc_info.value.hint


def test_unknown_fields_are_ignored() -> None:
    """During a rolling upgrade, newer nodes write the old format with their new fields set to defaults."""
    wall_ms = 0
    header = (*RAW_HEADER, wall_ms, "a field of a later version")
    stopped = False
    unknown_field = ""
    node_lost = (*RAW_NODE_LOST, stopped, unknown_field)
    spec = {"kind": "noop", "unknown_field": 1}
    submit = (SUBMIT_TAG, "id", b"", 0, spec)  # request id, digest, creation time, spec

    data = encode((header, (node_lost, submit)))
    assert decode_batch(data).commands == (NodeLost("n1", incarnation=3), make_submit(TaskSpec("noop")))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (encode((RAW_HEADER, ((UNKNOWN_TAG, "n1"),))), "a command"),
        (encode((RAW_HEADER, ((SET_ELIGIBILITY_TAG, "n1", UNKNOWN_ELIGIBILITY),))), "a command"),
        (b"\xff\xff\xff", "the data of this entry"),
        (b"", "the data of this entry"),
    ],
    ids=["unknown command", "unknown enum value", "garbage", "empty"],
)
def test_invalid_entry_is_rejected(data: bytes, message: str) -> None:
    with pytest.raises(IncompatibleVersion, match=message) as exc_info:
        decode_batch(data)
    assert exc_info.value.hint
