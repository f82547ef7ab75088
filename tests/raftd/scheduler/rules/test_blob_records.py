"""Tests for blob records: holders, names, references and eligibility for garbage collection."""

import pytest
from msgspec.structs import replace

from raftd.base.reasons import ReasonCode, code_of
from raftd.codec.api import encode_task
from raftd.scheduler.reads.queries import build_assignment, list_blobs
from raftd.scheduler.rules.blob_records import is_unused
from raftd.scheduler.state.commands import DeleteBlobs, NameBlob, Purge, RecordBlob, RemoveBlobName
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import Accepted, Affected, Named
from raftd.spec.arrays import ArrayRange
from raftd.spec.file_names import name_for_index
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission

DIGEST, OTHER = "ab" * 32, "cd" * 32
RETENTION_MS = Settings().blob_retention_ms


def world_with(*digests: str) -> SchedulerWorld:
    world = SchedulerWorld(["n1"])
    for digest in digests:
        world.do(RecordBlob(BlobRef(digest, 7), ("n1",)))
    return world


def unused(world: SchedulerWorld) -> list[str]:
    state = world.state
    return [one.ref.digest for one in state.blobs.values() if is_unused(state, one, world.now_ms)]


def submit(world: SchedulerWorld, digest: str, name: str = "scene.xml") -> int:
    reply = world.do(submission("r", TaskSpec("noop", files=((name, digest),))))
    assert isinstance(reply, Accepted), reply
    return reply.first_task_id


def test_a_blob_that_nothing_refers_to_is_forgotten_after_a_while() -> None:
    world = world_with(DIGEST, OTHER)
    forget = DeleteBlobs((DIGEST, OTHER))
    assert world.do(forget) == Affected(0, None)
    world.later(RETENTION_MS)
    assert sorted(unused(world)) == [DIGEST, OTHER]
    world.do(RecordBlob(BlobRef(OTHER, 7), ("n1",)))  # a new task has stored the blob again
    assert world.do(forget) == Affected(1, None)
    assert world.state.blob(DIGEST) is None
    assert world.state.blob(OTHER) is not None


def test_the_files_of_a_task_are_kept_until_it_has_ended_and_the_time_counts_from_then() -> None:
    world = world_with(DIGEST)
    task_id = submit(world, DIGEST)
    world.later(2 * RETENTION_MS)
    assert world.do(DeleteBlobs((DIGEST,), immediate=True)) == Affected(0, None)
    world.run(task_id)
    assert world.do(DeleteBlobs((DIGEST,))) == Affected(0, None)
    world.later(RETENTION_MS)
    assert world.do(DeleteBlobs((DIGEST,))) == Affected(1, None)


def test_output_files_are_kept_as_long_as_the_record_of_their_task() -> None:
    world = world_with(DIGEST)
    task_id = world.submit()
    world.occupy(task_id)
    files = (("frame.png", BlobRef(DIGEST, 7)),)
    world.end(task_id, output_files=files)
    assert world.task(task_id).output_files == files
    world.later(2 * RETENTION_MS)
    assert unused(world) == []
    world.do(Purge((task_id,)))
    assert unused(world) == []
    world.later(RETENTION_MS)
    assert unused(world) == [DIGEST]


def test_in_an_array_a_file_can_be_for_one_index() -> None:
    world = world_with(DIGEST, OTHER)
    files = (("all", DIGEST), (name_for_index(0, "part"), DIGEST), (name_for_index(1, "part"), OTHER))
    reply = world.do(submission("r", TaskSpec("noop", files=files), ArrayRange(0, 2)))
    assert isinstance(reply, Accepted)
    for offset, own in enumerate(({"part": DIGEST}, {"part": OTHER}, {})):
        world.occupy(reply.first_task_id + offset)
        task = world.task(reply.first_task_id + offset)
        assert build_assignment(task).files == {"all": DIGEST, **own}
        assert encode_task(task, world.state.wall_clock).files == {"all": DIGEST, **own}
        world.end(task.id)


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        ((("x", BlobRef("no", 7)),), ReasonCode.INVALID_RESULT),
        ((("", BlobRef(DIGEST, 7)),), ReasonCode.INVALID_RESULT),
        ((("x", BlobRef(DIGEST, 7)),) * 501, ReasonCode.TOO_MANY_OUTPUTS),
    ],
)
def test_invalid_output_files_fail_the_task(files: tuple[tuple[str, BlobRef], ...], reason: str) -> None:
    world = world_with(DIGEST)
    task_id = world.submit()
    world.occupy(task_id)
    world.end(task_id, output_files=files)
    task = world.task(task_id)
    assert (task.state, code_of(task.reason), task.output_files) == (TaskState.FAILED, reason, ())


def test_a_task_with_a_file_that_does_not_exist_is_refused() -> None:
    world = world_with()
    assert (
        world.expect_rejection(submission("r", TaskSpec("noop", files=(("x", DIGEST),)))) == "blob_not_found"
    )
    assert (
        world.expect_rejection(submission("r", TaskSpec("noop", files=(("x", "../etc"),))))
        == "blob_not_found"
    )


def test_a_name_keeps_its_blob_and_never_means_another_one() -> None:
    world = world_with(DIGEST, OTHER)
    assert world.do(NameBlob("scene", DIGEST)) == Named("scene", BlobRef(DIGEST, 7))
    world.later(2 * RETENTION_MS)
    assert unused(world) == [OTHER]
    assert world.expect_rejection(NameBlob("scene", OTHER)) == "name_taken"
    assert world.do(RemoveBlobName("scene")) == Affected(1, None)
    assert world.expect_rejection(RemoveBlobName("scene")) == "blob_not_found"
    assert world.expect_rejection(NameBlob("scene", OTHER)) == "name_taken"
    assert world.do(DeleteBlobs((DIGEST,), immediate=True)) == Affected(1, None)


@pytest.mark.parametrize("name", ["", "x" * 256])
def test_a_name_has_a_limited_length(name: str) -> None:
    assert world_with(DIGEST).expect_rejection(NameBlob(name, DIGEST)) == "invalid_request"


def test_blobs_are_listed_in_pages_each_once() -> None:
    digests = sorted(f"{number:064x}" for number in range(1, 60))
    world = world_with(*digests)
    world.do(NameBlob("frames/1", digests[3]))
    found: list[str] = []
    after = ""
    while True:
        page = list_blobs(world.state, after=after, limit=7)
        found += [row.record.ref.digest for row in page.blobs]
        after = page.next_after
        if not after:
            break
    assert sorted(found) == digests
    (named,) = list_blobs(world.state, after="", limit=7, name_prefix="frames/").blobs
    assert (named.record.ref.digest, named.names, named.ref_count) == (digests[3], ("frames/1",), 1)
    only_unused = list_blobs(world.state, after="", limit=100, unused=True).blobs
    assert digests[3] not in [row.record.ref.digest for row in only_unused]


@pytest.mark.parametrize("outcome", [AttemptOutcome.SUCCEEDED, AttemptOutcome.LOST])
def test_what_an_attempt_stores_is_kept_until_the_attempt_has_ended(outcome: AttemptOutcome) -> None:
    world, ref = SchedulerWorld(["n1"]), BlobRef(DIGEST, 7)
    task_id = world.submit()
    world.occupy(task_id)
    world.do(RecordBlob(ref, (), task_id))
    assert world.state.blob(DIGEST) is None, "no node has it yet, so no other task may rely on it"
    world.do(RecordBlob(ref, ("n1",)))
    world.later(10 * RETENTION_MS)
    assert world.do(DeleteBlobs((DIGEST,), immediate=True)) == Affected(0, None)
    world.end(task_id, outcome, output_files=(("plot.png", ref),))
    world.later(RETENTION_MS)
    assert unused(world) == ([] if outcome is AttemptOutcome.SUCCEEDED else [DIGEST])


def test_a_further_copy_does_not_keep_a_payload_after_its_task() -> None:
    world, ref = SchedulerWorld(["n1", "n2"]), BlobRef(DIGEST, 5_000)
    submit = submission("r", TaskSpec("noop", payload_ref=ref))
    task_id = world.accept(replace(submit, payload_locations=("n1",))).first_task_id
    assert list(world.state.indexes.inputs.digests) == [DIGEST]
    world.do(RecordBlob(ref, ("n2",), is_replica=True))
    assert [one.locations for one in world.state.blobs.values()] == [("n1", "n2")]
    world.run(task_id)
    world.do(RecordBlob(ref, ("n2",), is_replica=True))
    assert world.state.blob(DIGEST) is None
    assert not world.state.indexes.inputs.digests


def test_a_further_copy_does_not_prolong_the_life_of_an_unused_blob() -> None:
    world, ref = SchedulerWorld(["n1", "n2"]), BlobRef(DIGEST, 7)
    world.do(RecordBlob(ref, ("n1",)))
    world.later(RETENTION_MS)
    world.do(RecordBlob(ref, ("n2",), is_replica=True))
    assert world.do(DeleteBlobs((DIGEST,))) == Affected(1, None)
