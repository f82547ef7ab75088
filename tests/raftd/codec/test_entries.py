"""Tests for log entry encoding, including golden files from older builds."""

from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd import __version__
from raftd.base.formats import BASE_FORMAT, FORMAT, release_number
from raftd.base.reasons import Reason
from raftd.codec.entries import (
    decode_batch,
    decode_bootstrap,
    decode_conf_change,
    encode_batch,
    encode_bootstrap,
    encode_conf_change,
    to_core,
)
from raftd.errors import IncompatibleVersion
from raftd.raft.membership import ChangeKind, MemberChange
from raftd.scheduler.state.commands import (
    Batch,
    Cancel,
    ChangeKeys,
    CheckConsistency,
    Command,
    ContinueRetries,
    CountUnderReplicatedOutput,
    DeclareDead,
    DeleteBlobs,
    DeleteNode,
    DropReplicas,
    Expire,
    Fire,
    GraphEdge,
    GraphTask,
    Header,
    Invite,
    MarkStopping,
    MembershipChange,
    MembershipChangeKind,
    NameBlob,
    NodeLost,
    Occupy,
    OccupyNew,
    Purge,
    RecordBackup,
    RecordBlob,
    RegisterNode,
    RemoveBlobName,
    Retry,
    RevokeInvitation,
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
from raftd.scheduler.state.members import Bootstrap, Member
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
from raftd.spec.records import Backoff, BlobRef, FencingToken
from tests.raftd.codec.golden_files import golden

TOKEN = FencingToken(2, 2**64 - 1)
REF = BlobRef("ab" * 32, 12_345)
HEADER = Header(cluster_time_ms=1_800_000_000_000, random_u64=2**64 - 1, release=100)
RAW_HEADER = (5, 6, FORMAT, 100)  # cluster time, random number, format, release
# Command tags, for building entries by hand.
SUBMIT_TAG = 2
NODE_LOST_TAG = 7
SET_ELIGIBILITY_TAG = 14
UNKNOWN_TAG = 99
SPEC = TaskSpec(
    kind="render-tile",
    args=("{}", "ünïcode", ""),
    payload=bytes(range(256)),
    env=(("B", "2"), ("A", "")),
    name="tile",
    priority=-7,
    retries=3,
    backoff=Backoff(0, 5),
    run_timeout_ms=60_000,
    queue_timeout_ms=1,
    delay_ms=2,
    require=(("gpu", "yes"), ("zone", "")),
    slots=3,
)
AFTER = (Dependency(17), Dependency(2**64 - 1, job=True, condition=Condition.ANY))

# The golden files of released formats contain these values, so only append to this list.
COMMANDS: list[Command] = [
    RegisterNode(
        "n1", 2**64 - 1, 3, NodeRole.WORKER, 4, (("zone", "a"),), ("noop", "sleep"), "127.0.0.1:7001"
    ),
    Submit("id", b"\x00\xff", 1_800_000_000_000, SPEC, ArrayRange(0, 63, 3)),
    Submit("id", b"", 0, TaskSpec("noop")),
    Submit("id", b"", 0, TaskSpec("noop"), ArrayRange(0, 0)),
    Occupy(17, "n1", 3, 0),
    Vacate(17, 1, TOKEN, AttemptOutcome.SUCCEEDED, result=b"", started_at_ms=1, finished_at_ms=2),
    Vacate(17, 1, TOKEN, AttemptOutcome.SUCCEEDED, result=REF, blob_locations=("n1", "n2")),
    Vacate(17, 1, TOKEN, AttemptOutcome.CRASHED, Reason("test", text="signal 9")),
    Cancel(task_id=0),
    Cancel(job_id=3, reason=Reason("test", text="no more")),
    Cancel(),
    MarkStopping(17, 1, TOKEN, StopReason.TIMED_OUT),
    NodeLost("n1", 3),
    RecordBlob(REF, ("n1",)),
    Submit("id", b"", 0, TaskSpec("noop"), after=AFTER),
    SubmitGraph(
        "id",
        b"\x00\xff",
        1_800_000_000_000,
        "diamond",
        (
            GraphTask(SPEC, (), AFTER, "train"),
            GraphTask(TaskSpec("noop"), (GraphEdge(0), GraphEdge(2**32 - 1, Condition.ANY))),
        ),
        max_failures=2,
    ),
    SubmitGraph("", b"", 0, "", ()),
    Occupy(17, "n1", 3, 0, (1, 3), prefetch=True),
    OccupyNew(1, 2, "n1", 3, 4, (5,)),
    Retry(17, "id", b"\x00\xff", 1_800_000_000_000),
    Expire(17),
    Purge((1, 2**64 - 1), (3,), 1_800_000_000_000, (TaskState.FAILED, TaskState.CANCELLED)),
    Purge(),
    SetEligibility("n1", Eligibility.DRAINING, 1_800_000_000_000),
    SetLabels("n1", (("zone", "a"),), ("gpu",)),
    SetSettings((("ageing_ms", 0), ("max_queue", 2**64 - 1))),
    DeleteNode("n1"),
    SetPriority(-7, task_id=17),
    SetPriority(7, job_id=3),
    DeleteBlobs(("ab" * 32,), immediate=True),
    NameBlob("scene", "ab" * 32),
    RemoveBlobName("scene"),
    Submit("id", b"", 0, TaskSpec("noop", files=(("scene.xml", "ab" * 32),))),
    Submit("id", b"", 0, TaskSpec("noop"), ArrayRange(1, 3, 0, (5, 2**53), 4)),
    Retry(None, "id", b"", 0, job_id=3),
    Vacate(17, 1, TOKEN, AttemptOutcome.SUCCEEDED, output_files=(("frame 1.png", REF), ("plots/", REF))),
    SetWaiting("n1", 3, (TOKEN,)),
    NodeLost("n1", 3, (TOKEN,)),
    DeclareDead("n1"),
    Invite("anna", "operator", b"\x00\xff", 86_400_000),
    RevokeInvitation("anna"),
    Submit(
        "id",
        b"",
        0,
        TaskSpec("noop"),
        ArrayRange.each({"lr": [0.1, 0.01], "": ["a b.png", "ü"]}, max_running=2),
    ),
    CheckConsistency(),
    ContinueRetries(),
    UseFormat(4),
    RecordBackup("n1", "anna"),
    ChangeKeys(Keys(), Keys(("old", "new"), "new", 1), "anna"),
    Fire(17, 1_800_000_000_000, 1_800_000_060_000, 1_800_000_120_000, 3, False, "why"),
    Submit(
        "id",
        b"",
        0,
        SPEC,
        variants=(Variant("b", b"\x00", 5, ("1",), b"x"), Variant("c", b"", 0, (), b"", REF)),
    ),
    DropReplicas("n1", ("ab" * 32,)),
    SetUnreadable("n1", ("ab" * 32,), True),
    SetDecommissioning("n1", True),
    CountUnderReplicatedOutput("n1", 2, 1),
    SetPaused(True, job_id=3, by="anna"),
]


BOOTSTRAP = Bootstrap(2**64 - 1, 1, (Member("n1", 1, "127.0.0.1:7001"), Member("w1", 2, "", voter=False)))
CHANGE = MembershipChange(
    MembershipChangeKind.ADD_LEARNER, 7, "n7", "127.0.0.1:7007", promote=True, replaces=2
)


@pytest.mark.parametrize("number", range(BASE_FORMAT, FORMAT + 1))
def test_entries_of_older_builds_are_readable(number: int) -> None:
    batch = decode_batch(golden(f"entry-{number}", encode_batch(Batch(HEADER, tuple(COMMANDS)))))
    assert (batch.header.cluster_time_ms, batch.header.format) == (HEADER.cluster_time_ms, number)
    assert list(batch.commands) == COMMANDS[: len(batch.commands)]
    assert decode_conf_change(golden(f"change-{number}", encode_conf_change((CHANGE,)))) == (CHANGE,)


def test_bootstrap_encoding_is_stable_across_versions() -> None:
    """Every initial member writes this entry independently, so all must produce the same bytes."""
    assert golden(f"bootstrap-{BASE_FORMAT}", encode_bootstrap(BOOTSTRAP)) == encode_bootstrap(BOOTSTRAP)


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


def encode_future_entry(*commands: object) -> bytes:
    """Encode an entry as a future version would."""
    return encode(((5, 6, FORMAT + 1, release_number("12.3.4")), commands))


@pytest.mark.parametrize(
    "data",
    [
        encode_future_entry(),
        encode_future_entry((UNKNOWN_TAG, "of a later version")),
        encode_future_entry((NODE_LOST_TAG, "n1", 3, (), 0, "a later field")),
    ],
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
    header = (*RAW_HEADER, 0, "a field of a later version")
    data = encode(
        (
            header,
            (
                (NODE_LOST_TAG, "n1", 3, (), 0, False, ""),
                (SUBMIT_TAG, "id", b"", 0, {"kind": "noop", "later": 1}),
            ),
        )
    )
    assert decode_batch(data).commands == (NodeLost("n1", 3), Submit("id", b"", 0, TaskSpec("noop")))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (encode((RAW_HEADER, ((UNKNOWN_TAG, "n1"),))), "a command"),
        (encode((RAW_HEADER, ((SET_ELIGIBILITY_TAG, "n1", 99),))), "a command"),
        (b"\xff\xff\xff", "the data of this entry"),
        (b"", "the data of this entry"),
    ],
)
def test_invalid_entry_is_rejected(data: bytes, message: str) -> None:
    with pytest.raises(IncompatibleVersion, match=message) as exc_info:
        decode_batch(data)
    assert exc_info.value.hint


def test_bootstrap_round_trip() -> None:
    assert decode_bootstrap(encode_bootstrap(BOOTSTRAP)) == BOOTSTRAP
    assert encode_bootstrap(decode_bootstrap(encode_bootstrap(BOOTSTRAP))) == encode_bootstrap(BOOTSTRAP)


@pytest.mark.parametrize("data", [b"", b"\xff", encode((FORMAT + 1, BOOTSTRAP)), encode((BASE_FORMAT, 5))])
def test_newer_or_invalid_bootstrap_is_rejected(data: bytes) -> None:
    with pytest.raises(IncompatibleVersion):
        decode_bootstrap(data)


CHANGES = st.builds(
    MembershipChange,
    st.sampled_from(MembershipChangeKind),
    st.integers(1, (1 << 64) - 1),
    st.text(max_size=70),
    st.text(max_size=70),
    st.booleans(),
    st.integers(0, (1 << 64) - 1),
)


@pytest.mark.ci
@given(st.lists(CHANGES, min_size=1, max_size=4, unique_by=lambda change: change.store_id).map(tuple))
def test_membership_change_round_trip(changes: tuple[MembershipChange, ...]) -> None:
    data = encode_conf_change(changes)
    assert data, "an empty entry means leaving the joint configuration"
    assert decode_conf_change(data) == changes


@given(st.binary(max_size=80))
def test_arbitrary_bytes_decode_to_valid_change_or_are_rejected(data: bytes) -> None:
    try:
        changes = decode_conf_change(data)
    except IncompatibleVersion:
        return
    assert decode_conf_change(encode_conf_change(changes)) == changes
    assert to_core(changes).changes


def make_removal(store_id: int) -> MembershipChange:
    return MembershipChange(MembershipChangeKind.REMOVE, store_id)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ((), "must change at least one member"),
        ((make_removal(0),), "must be positive"),
        ((make_removal(1 << 64),), "can't serialize"),
        ((make_removal(2), make_removal(2)), "duplicate node"),
    ],
)
def test_invalid_membership_changes_are_not_encoded(
    changes: tuple[MembershipChange, ...], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        encode_conf_change(changes)


def test_to_core_keeps_only_kind_and_store_id() -> None:
    changes = (
        MembershipChange(MembershipChangeKind.ADD_VOTER, 6),
        MembershipChange(MembershipChangeKind.REMOVE, 2),
    )
    assert to_core(changes).changes == (
        MemberChange(ChangeKind.ADD_VOTER, 6),
        MemberChange(ChangeKind.REMOVE, 2),
    )


@pytest.mark.parametrize(
    "data",
    [
        b"\xff\xff",
        b"",
        encode((FORMAT + 1, (CHANGE,))),
        encode((FORMAT, ((9, 1),))),  # unknown kind
        encode((FORMAT, ())),  # no changes
        encode((FORMAT, ((3, 0),))),  # store id 0
        encode((FORMAT, ((1, 1), (3, 1)))),  # duplicate store id
    ],
)
def test_newer_or_invalid_membership_change_is_rejected(data: bytes) -> None:
    with pytest.raises(IncompatibleVersion):
        decode_conf_change(data)
