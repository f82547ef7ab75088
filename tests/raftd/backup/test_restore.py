"""Tests for bootstrapping a cluster from a backup."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftd.app import bootstrap
from raftd.blobs.ref import PACKED_BLOB_BYTES, ContentMismatch
from raftd.codec.snapshot import encode_snapshot
from raftd.errors import ConfigError, StorageError
from raftd.node.snapshots import InitialState, load_initial_state
from raftd.scheduler.state.model import TaskState
from raftd.storage.directory import BLOBS_DIRECTORY, DataDirectory
from raftd.storage.errors import NotInitialised
from raftd.wire.backup_archive import RestoreSource, read_checksum
from tests.raftd.blobs.fakes import local_blobs
from tests.support.backups import BackupSource
from tests.support.crash_points import kill_before_each_change, run_in_new_process

SEGMENT_BYTES = 256 * 1024
MEMBERS = ("n1=b1@127.0.0.1:7001", "n2=b2@127.0.0.1:7002")
EPOCH = 1_800_000_000_000
BLOBS = (b"small", b"large" * PACKED_BLOB_BYTES)


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    """A backup with a running task and two blobs."""

    async def make() -> None:
        source = BackupSource(tmp_path)
        source.world.occupy(source.world.submit())
        for data in BLOBS:
            await source.store(data, ("n1", "n2"))
        await source.write(tmp_path / "a.backup")

    asyncio.run(make())
    return tmp_path / "a.backup"


def restore_member(backup: Path, name: str, *, epoch: int = EPOCH, checksum: str = "") -> Path:
    """Create a member's store from a backup and return its directory."""
    data = backup.parent / "new" / name / "data"
    source = RestoreSource(epoch, checksum or read_checksum(backup), backup)
    bootstrap.create_bootstrap_dir(data, name, "c2", MEMBERS, SEGMENT_BYTES, source)
    return data


def start(data: Path) -> InitialState:
    """Load a node's initial state."""
    directory = DataDirectory.open(str(data), segment_bytes=SEGMENT_BYTES)
    try:
        return load_initial_state(directory)
    finally:
        directory.log.close()
        directory.close()


def read_blobs(data: Path, begun: InitialState) -> list[bytes]:
    """Read every recorded blob from this member's store."""

    async def read() -> list[bytes]:
        blobs = local_blobs(data / BLOBS_DIRECTORY)
        found = await blobs.load(record.ref.digest for record in begun.state.blobs.values())
        return sorted([b"".join([frame async for frame in await blobs.open(blob)]) for blob in found])

    return asyncio.run(read())


def test_all_members_begin_with_the_same_state_and_have_all_blobs(backup: Path) -> None:
    directories = [restore_member(backup, name) for name in ("n1", "n2")]
    first, second = map(start, directories)
    assert b"".join(encode_snapshot(first.state.freeze())) == b"".join(encode_snapshot(second.state.freeze()))
    assert first.applied == second.applied == (first.state.applied_index, bootstrap.BOOTSTRAP_TERM)
    assert first.configuration.voters == (0xB1, 0xB2)
    assert (first.state.cluster_id, first.state.epoch) == (0xC2, EPOCH)
    assert [task.state for task in first.state.tasks.values()] == [TaskState.PENDING]

    for data in directories:
        assert read_blobs(data, first) == sorted(BLOBS)


def test_the_epoch_is_higher_than_in_the_backup_even_if_the_clock_is_wrong(backup: Path) -> None:
    assert start(restore_member(backup, "n1", epoch=0)).state.epoch == 2


def test_members_refuse_a_file_that_has_changed(backup: Path) -> None:
    with pytest.raises(StorageError, match="is not this cluster's initial backup"):
        restore_member(backup, "n1", checksum="ab" * 32)
    damaged = bytearray(backup.read_bytes())
    damaged[len(damaged) // 2] ^= 1
    backup.write_bytes(damaged)
    with pytest.raises(ContentMismatch):
        restore_member(backup, "n1")
    with pytest.raises(NotInitialised):
        start(backup.parent / "new" / "n1" / "data")
    with pytest.raises(ConfigError, match="EPOCH:CHECKSUM:FILE"):
        RestoreSource.parse("a.backup", Path())


def restore_with_crashes(backup: Path) -> None:
    data = backup.parent / "new" / "n1" / "data"

    def restore() -> None:
        restore_member(backup, "n1")

    def is_complete() -> bool:
        try:
            begun = start(data)
        except NotInitialised:
            return False
        assert begun.state.tasks, "a store that can be started has the backup"
        assert read_blobs(data, begun) == sorted(BLOBS)
        return True

    kill_before_each_change(restore, is_complete)


@pytest.mark.ci
def test_a_killed_member_never_starts_without_the_backup_and_can_try_again(backup: Path) -> None:
    run_in_new_process(restore_with_crashes, backup)
