"""Tests for blob records: locations, names, references and eligibility for garbage collection.

``DeleteBlobs`` skips blobs that are referenced, and replies with the number that it deleted. Unless it is
``immediate``, it also skips those used within the retention period.
"""

import pytest
from msgspec.structs import replace

from raftd.codec.api import encode_task
from raftd.scheduler.reads.queries import build_assignment, list_blobs
from raftd.scheduler.rules.blob_records import is_unused
from raftd.scheduler.state.commands import (
    DeleteBlobs,
    NameBlob,
    Purge,
    RecordBlob,
    RemoveBlobName,
    SetSettings,
)
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, Affected, Named
from raftd.spec.arrays import ArrayRange
from raftd.spec.file_names import name_for_index
from raftd.spec.limits import MAX_FILES
from raftd.spec.reasons import ReasonCode, code_of
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission

DIGEST, OTHER = "ab" * 32, "cd" * 32
RETENTION_MS = Settings().blob_retention_ms


def make_world(*digests: str) -> SchedulerWorld:
    world = SchedulerWorld(["n1"])
    for digest in digests:
        world.propose(RecordBlob(BlobRef(digest, size_bytes=7), ("n1",)))
    return world


def unused_digests(world: SchedulerWorld) -> list[str]:
    state = world.state
    return [record.ref.digest for record in state.blobs.values() if is_unused(state, record, world.now_ms)]


def submit(world: SchedulerWorld, digest: str, name: str = "scene.xml") -> int:
    reply = world.propose(submission("r", TaskSpec("noop", files=((name, digest),))))
    assert isinstance(reply, Accepted), reply
    return reply.first_task_id


def test_unreferenced_blob_is_deleted_after_retention() -> None:
    world = make_world(DIGEST, OTHER)
    delete = DeleteBlobs((DIGEST, OTHER))
    reply = world.propose(delete)
    assert reply == Affected(count=0, state=None)

    world.advance(RETENTION_MS)
    assert sorted(unused_digests(world)) == [DIGEST, OTHER]

    world.propose(RecordBlob(BlobRef(OTHER, size_bytes=7), ("n1",)))  # a new task has stored the blob again
    reply = world.propose(delete)
    assert reply == Affected(count=1, state=None)
    assert world.state.blob(DIGEST) is None
    assert world.state.blob(OTHER) is not None


def test_input_file_retention_starts_when_task_finishes() -> None:
    world = make_world(DIGEST)
    task_id = submit(world, DIGEST)
    world.advance(2 * RETENTION_MS)
    reply = world.propose(DeleteBlobs((DIGEST,), immediate=True))
    assert reply == Affected(count=0, state=None)

    world.run(task_id)
    reply = world.propose(DeleteBlobs((DIGEST,)))
    assert reply == Affected(count=0, state=None)

    world.advance(RETENTION_MS)
    reply = world.propose(DeleteBlobs((DIGEST,)))
    assert reply == Affected(count=1, state=None)


def test_output_files_are_retained_with_task_record() -> None:
    world = make_world(DIGEST)
    task_id = world.submit()
    world.occupy(task_id)
    files = (("frame.png", BlobRef(DIGEST, size_bytes=7)),)
    world.vacate(task_id, output_files=files)
    assert world.task(task_id).output_files == files

    world.advance(2 * RETENTION_MS)
    assert unused_digests(world) == []

    world.propose(Purge((task_id,)))
    assert unused_digests(world) == []
    world.advance(RETENTION_MS)
    assert unused_digests(world) == [DIGEST]


PARTIAL_FILES = (("log", BlobRef(DIGEST, size_bytes=7)),)


@pytest.mark.parametrize("outcome", [AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT])
def test_last_attempt_leaves_partial_files_until_a_retry(outcome: AttemptOutcome) -> None:
    world = make_world(DIGEST)
    task_id = world.submit(retries=1)
    for expected in ((), PARTIAL_FILES):
        world.occupy(task_id)
        world.vacate(task_id, outcome, output_files=PARTIAL_FILES)
        assert (world.task(task_id).partial_files, world.task(task_id).output_files) == (expected, ())
        world.advance(2 * RETENTION_MS)
    assert unused_digests(world) == []

    world.retry(task_id)
    assert world.task(task_id).partial_files == ()
    world.advance(RETENTION_MS)
    assert unused_digests(world) == [DIGEST]


def test_cancelled_task_has_no_partial_files() -> None:
    world = make_world(DIGEST)
    world.occupy(task_id := world.submit())
    world.cancel(task_id)
    world.vacate(task_id, AttemptOutcome.FAILED, output_files=PARTIAL_FILES)
    assert world.task(task_id).partial_files == ()


def test_partial_files_require_format_11() -> None:
    world = SchedulerWorld(["n1"], format=10)
    world.occupy(task_id := world.submit())
    world.vacate(task_id, AttemptOutcome.FAILED, output_files=PARTIAL_FILES)
    assert world.task(task_id).partial_files == ()


def test_array_file_can_target_one_index() -> None:
    world = make_world(DIGEST, OTHER)
    files = (("all", DIGEST), (name_for_index(0, "part"), DIGEST), (name_for_index(1, "part"), OTHER))
    reply = world.propose(
        submission("r", TaskSpec("noop", files=files), ArrayRange(first_index=0, last_index=2))
    )
    assert isinstance(reply, Accepted)
    for offset, index_files in enumerate(({"part": DIGEST}, {"part": OTHER}, {})):
        world.occupy(reply.first_task_id + offset)
        task = world.task(reply.first_task_id + offset)
        assert build_assignment(task).files == {"all": DIGEST, **index_files}
        assert encode_task(task, world.state.wall_clock).files == {"all": DIGEST, **index_files}
        world.vacate(task.id)


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        pytest.param((("x", BlobRef("no", size_bytes=7)),), ReasonCode.INVALID_RESULT, id="invalid digest"),
        pytest.param((("", BlobRef(DIGEST, size_bytes=7)),), ReasonCode.INVALID_RESULT, id="empty name"),
        pytest.param(
            (("x", BlobRef(DIGEST, size_bytes=7)),) * (MAX_FILES + 1),
            ReasonCode.TOO_MANY_OUTPUTS,
            id="too many files",
        ),
    ],
)
def test_invalid_output_files_fail_task(files: tuple[tuple[str, BlobRef], ...], reason: str) -> None:
    world = make_world(DIGEST)
    task_id = world.submit()
    world.occupy(task_id)
    world.vacate(task_id, output_files=files)

    task = world.task(task_id)
    assert task.state is TaskState.FAILED
    assert code_of(task.reason) == reason
    assert task.output_files == ()


def test_task_with_unknown_file_is_rejected() -> None:
    world = make_world()
    for digest in (DIGEST, "../etc"):
        command = submission("r", TaskSpec("noop", files=(("x", digest),)))
        assert world.expect_rejection(command) == "blob_not_found"


def test_name_pins_blob_and_cannot_be_rebound() -> None:
    world = make_world(DIGEST, OTHER)
    reply = world.propose(NameBlob("scene", DIGEST))
    assert reply == Named("scene", BlobRef(DIGEST, size_bytes=7))
    world.advance(2 * RETENTION_MS)
    assert unused_digests(world) == [OTHER]
    assert world.expect_rejection(NameBlob("scene", OTHER)) == "name_taken"

    # Removing the name releases the blob, but the name stays reserved.
    reply = world.propose(RemoveBlobName("scene"))
    assert reply == Affected(count=1, state=None)
    assert world.expect_rejection(RemoveBlobName("scene")) == "blob_not_found"
    assert world.expect_rejection(NameBlob("scene", OTHER)) == "name_taken"
    reply = world.propose(DeleteBlobs((DIGEST,), immediate=True))
    assert reply == Affected(count=1, state=None)


@pytest.mark.parametrize("name", [pytest.param("", id="empty"), pytest.param("x" * 256, id="too long")])
def test_name_with_invalid_length_is_rejected(name: str) -> None:
    assert make_world(DIGEST).expect_rejection(NameBlob(name, DIGEST)) == "invalid_request"


def test_list_blobs_paginates() -> None:
    digests = sorted(f"{number:064x}" for number in range(1, 60))
    world = make_world(*digests)
    world.propose(NameBlob("frames/1", digests[3]))

    actual: list[str] = []
    after = ""
    while True:
        page = list_blobs(world.state, after=after, limit=7)
        actual += [row.record.ref.digest for row in page.blobs]
        after = page.next_after
        if not after:
            break
    assert sorted(actual) == digests


def test_list_blobs_filters_by_name_and_use() -> None:
    digests = sorted(f"{number:064x}" for number in range(1, 60))
    world = make_world(*digests)
    world.propose(NameBlob("frames/1", digests[3]))

    (named,) = list_blobs(world.state, after="", limit=7, name_prefix="frames/").blobs
    assert named.record.ref.digest == digests[3]
    assert named.names == ("frames/1",)
    assert named.ref_count == 1

    only_unused = list_blobs(world.state, after="", limit=100, unused=True).blobs
    assert digests[3] not in [row.record.ref.digest for row in only_unused]


@pytest.mark.parametrize("outcome", [AttemptOutcome.SUCCEEDED, AttemptOutcome.LOST])
def test_blob_stored_by_attempt_is_pinned_until_it_finishes(outcome: AttemptOutcome) -> None:
    world = SchedulerWorld(["n1"])
    ref = BlobRef(DIGEST, size_bytes=7)
    task_id = world.submit()
    world.occupy(task_id)
    # The attempt pins the blob before storing it.
    world.propose(RecordBlob(ref, locations=(), task_id=task_id))
    # No node has it yet, so no other task may rely on it.
    assert world.state.blob(DIGEST) is None

    world.propose(RecordBlob(ref, ("n1",)))
    world.advance(10 * RETENTION_MS)
    reply = world.propose(DeleteBlobs((DIGEST,), immediate=True))
    assert reply == Affected(count=0, state=None)

    # The pin ends with the attempt. After a success, the output file still references the blob.
    world.vacate(task_id, outcome, output_files=(("plot.png", ref),))
    world.advance(RETENTION_MS)
    assert unused_digests(world) == ([] if outcome is AttemptOutcome.SUCCEEDED else [DIGEST])


def test_replica_does_not_retain_payload_after_task_succeeds() -> None:
    world = SchedulerWorld(["n1", "n2"])
    ref = BlobRef(DIGEST, size_bytes=5_000)
    submit = submission("r", TaskSpec("noop", payload_ref=ref))
    task_id = world.accept(replace(submit, payload_locations=("n1",))).first_task_id
    assert list(world.state.indexes.inputs.digests) == [DIGEST]

    world.propose(RecordBlob(ref, ("n2",), is_replica=True))
    assert [record.locations for record in world.state.blobs.values()] == [("n1", "n2")]

    # Success deletes the payload record, and a replica that is reported late must not recreate it.
    world.run(task_id)
    world.propose(RecordBlob(ref, ("n2",), is_replica=True))
    assert world.state.blob(DIGEST) is None
    assert not world.state.indexes.inputs.digests


def test_replica_does_not_extend_retention() -> None:
    world = SchedulerWorld(["n1", "n2"])
    ref = BlobRef(DIGEST, size_bytes=7)
    world.propose(RecordBlob(ref, ("n1",)))
    world.advance(RETENTION_MS)
    world.propose(RecordBlob(ref, ("n2",), is_replica=True))

    reply = world.propose(DeleteBlobs((DIGEST,)))
    assert reply == Affected(count=1, state=None)


def test_lowered_retention_starts_at_the_change() -> None:
    world = make_world(DIGEST)
    world.advance(120_000)
    world.propose(SetSettings((("blob_retention_ms", 60_000),)))
    assert unused_digests(world) == []

    world.advance(60_000)
    assert unused_digests(world) == [DIGEST]
