"""Tests for backup contents and backup failures."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd.blobs.ref import PACKED_BLOB_BYTES, compute_ref
from raftd.codec.snapshot import decode_snapshot
from raftd.errors import BlobUnreadable, DiskFull
from raftd.scheduler.rules.retries import explain_skip
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import DeleteBlobs, NameBlob, RecordBlob
from raftd.scheduler.state.model import Invitation, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.spec.arrays import ArrayRange
from raftd.spec.file_names import RUNTIME_ENV, RUNTIME_ENV_VARIABLE
from raftd.wire import backup_archive
from raftd.wire.backup_archive import check_backup, read_backup
from tests.raftd.blobs.fakes import store_replica
from tests.raftd.scheduler.world import SchedulerWorld, job_resubmission, resubmission, submission
from tests.support.backups import BackupSource

SMALL, LARGE = b"small", b"large" * PACKED_BLOB_BYTES


def read_state(path: Path) -> State:
    pieces = [
        piece for part in read_backup(path) if part.section == backup_archive.STATE for piece in part.chunks()
    ]
    return decode_snapshot(pieces)


def read_blobs(path: Path) -> dict[str, bytes]:
    return {part.name: part.data() for part in read_backup(path) if part.section == backup_archive.BLOBS}


async def test_it_contains_what_was_committed_before_and_no_tokens(tmp_path: Path) -> None:
    source, path = BackupSource(tmp_path), tmp_path / "a.backup"
    task_id = source.world.submit()
    source.world.state.invitations = (Invitation("anna", "operator", b"a secret digest"),)
    late = compute_ref(b"late")
    await store_replica(source.network.nodes["n1"], b"late")
    source.late.append(RecordBlob(late, ("n1",)))
    await source.write(path)
    state = read_state(path)
    assert state.tasks[task_id] == source.world.task(task_id)
    assert state.blob(late.digest) is not None, "the node first applies what the leader has committed"
    assert b"a secret digest" not in path.read_bytes()


async def test_blobs_come_from_the_nodes_that_had_them_when_it_began(tmp_path: Path) -> None:
    source, path = BackupSource(tmp_path), tmp_path / "a.backup"
    digests = [await source.store(data, ("n2", "n3")) for data in (SMALL, LARGE)]
    pieces = source.backups.create()
    # The state in the backup is older than this change.
    written = await anext(pieces)
    source.world.do(DeleteBlobs(tuple(digests), immediate=True))
    assert source.world.state.blob(digests[0]) is None
    path.write_bytes(written + b"".join([piece async for piece in pieces]))
    assert read_blobs(path) == dict(zip(digests, (SMALL, LARGE), strict=True))


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small", "large"])
async def test_it_fails_if_no_node_can_send_a_blob_unless_that_is_allowed(
    tmp_path: Path, data: bytes
) -> None:
    source, path = BackupSource(tmp_path), tmp_path / "a.backup"
    await source.store(data, ("n2",))
    source.network.cut.add("n2")
    with pytest.raises(BlobUnreadable, match="1 inputs or results are unavailable"):
        await source.write(path)
    await source.write(path, allow_missing=True)
    found = check_backup(path)
    assert (found.blob_count, found.missing_count) == (0, 1)


async def test_it_does_not_fail_if_the_cluster_deletes_a_blob_meanwhile(tmp_path: Path) -> None:
    source, path = BackupSource(tmp_path), tmp_path / "a.backup"
    digests = [await source.store(data, ("n2",)) for data in (LARGE, LARGE + b"!")]
    pieces = source.backups.create()
    written = await anext(pieces)  # this is the state, and the beginning of one of the blobs
    [deleted] = [one for one in digests if f"{backup_archive.BLOBS}/{one}".encode() not in written]
    source.world.do(DeleteBlobs((deleted,), immediate=True))
    source.network.nodes["n2"].disk.delete(deleted)
    path.write_bytes(written + b"".join([piece async for piece in pieces]))
    found = check_backup(path)
    assert (found.blob_count, found.missing_count) == (1, 1)


async def test_it_fails_if_the_disk_of_its_node_is_full(tmp_path: Path) -> None:
    source = BackupSource(tmp_path)
    await source.store(LARGE, ("n2",))
    source.network.full.add("n1")
    with pytest.raises(DiskFull):
        await source.write(tmp_path / "a.backup", allow_missing=True)


async def test_without_results_it_still_has_what_other_tasks_and_names_need(tmp_path: Path) -> None:
    source, path = BackupSource(tmp_path), tmp_path / "a.backup"
    world = source.world

    async def returning(task_id: int, data: bytes) -> str:
        digest = await source.store(data, ("n1",))
        world.occupy(task_id)
        world.end(task_id, output_files=(("out", compute_ref(data)),))
        return digest

    left_out = await returning(world.submit(), LARGE)
    named = await returning(world.submit(), b"named")
    world.do(NameBlob("a", named))
    used = await returning(world.submit(), b"used")
    world.accept(submission("later", TaskSpec("noop", files=(("in", used),))))
    # The files of a job are given to other tasks when all of its tasks have ended.
    job = world.accept(submission("job", TaskSpec("noop"), ArrayRange(0, 2)))
    of_job = await returning(job.first_task_id, b"of the job")
    assert job.job_id is not None
    world.accept(submission("all", TaskSpec("noop", inputs=(f"j{job.job_id}:out",))))

    await source.write(path, without_results=True)
    assert read_blobs(path).keys() == {named, used, of_job}
    assert read_state(path).blob(left_out) is None
    found = check_backup(path)
    assert (found.manifest.without_results, found.missing_count) == (True, 0)
    await source.write(path)
    assert read_blobs(path).keys() == {left_out, named, used, of_job}


@pytest.mark.ci
@pytest.mark.parametrize("form", ["blob", "record"])
async def test_it_contains_only_the_environments_of_tasks_that_have_not_ended(
    tmp_path: Path, form: str
) -> None:
    source, path = BackupSource(tmp_path), tmp_path / "a.backup"
    world = source.world

    async def spec_with(secret: str) -> TaskSpec:
        if form == "record":
            return TaskSpec("noop", env=(("PASSWORD", secret),))
        files = ((RUNTIME_ENV, await source.store(secret.encode(), ("n1",))),)
        return TaskSpec("noop", env=((RUNTIME_ENV_VARIABLE, f"key-of-{secret}"),), files=files)

    finished = world.accept(submission("finished", await spec_with("old-task"))).first_task_id
    sharing = world.accept(submission("sharing", await spec_with("needed"))).first_task_id
    world.accept(submission("waiting", await spec_with("needed")))
    world.cancel(finished)
    world.cancel(sharing)
    retries = [resubmission("again", finished)]
    for size in (2, world.state.settings.array_window + 1):
        job = world.accept(submission(f"of {size}", await spec_with("old-array"), ArrayRange(0, size)))
        assert job.job_id is not None
        world.cancel_job(job.job_id)
        retries.append(job_resubmission(f"again {size}", job.job_id))

    await source.write(path)
    assert b"old-" not in path.read_bytes()
    assert b"needed" in path.read_bytes()
    found = check_backup(path)
    assert (found.single_host, found.blob_count) == (True, form == "blob")
    restored = SchedulerWorld()
    restored.machine = StateMachine(read_state(path))
    assert restored.retry(sharing).requeued_count == 1
    for retry in retries:
        assert world.complete_retry(retry).skipped_count == 0
        result = restored.complete_retry(retry)
        assert result.requeued_count == 0
        assert explain_skip(restored.state, result.first_skipped_id).hint == "submit it again"
