"""A worker's data directory: creation, lock, incarnation, and the list of known members."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raftd.errors import WrongIdentity
from raftd.raft.types import HardState
from raftd.scheduler.state.members import Member
from raftd.storage.directory import (
    NODES_FILE,
    DataDirectory,
    WorkerDirectory,
    has_store,
    init_directory,
    init_worker,
)
from raftd.storage.errors import (
    AlreadyInitialised,
    CorruptStore,
    DataDirectoryLocked,
    NotInitialised,
    StorageFailed,
    StoreTombstoned,
)
from raftd.storage.identity import TOMBSTONE_FILE, Identity, replace_file
from tests.support.read_errors import fail_stat
from tests.support.threads import races

IDENTITY = Identity(cluster_id=0xC1, store_id=0xAB, name="w1", worker=True)
MEMBERS = (
    Member("n1", store_id=1, address="127.0.0.1:1"),
    Member("n2", store_id=2**64 - 1, address="[::1]:2", voter=False),
)


def test_reopen_increments_incarnation_and_keeps_members(tmp_path: Path) -> None:
    path = str(tmp_path / "a" / "w1")
    assert not has_store(path)
    init_worker(path, IDENTITY, b"key")
    assert has_store(path)

    first = WorkerDirectory.open(path, name="w1", cluster_id=IDENTITY.cluster_id)
    assert first.identity == IDENTITY
    assert first.incarnation == 1
    assert first.nodes() == ()

    first.save_nodes(MEMBERS)
    assert first.next_incarnation() == 2
    first.close()

    second = WorkerDirectory.open(path)
    assert second.incarnation == 3
    assert second.nodes() == MEMBERS
    second.close()


def test_open_directory_is_locked(tmp_path: Path) -> None:
    path = str(tmp_path / "w1")
    init_worker(path, IDENTITY, b"key")
    with closing(WorkerDirectory.open(path)) as directory:
        # Replacing files in the directory must not release the lock.
        directory.save_nodes(MEMBERS)
        directory.next_incarnation()
        with pytest.raises(DataDirectoryLocked):
            WorkerDirectory.open(path)


def test_tombstoned_directory_is_rejected(tmp_path: Path) -> None:
    path = str(tmp_path / "w1")
    init_worker(path, IDENTITY, b"key")
    with closing(WorkerDirectory.open(path)) as directory:
        directory.tombstone("it was copied")
    with pytest.raises(StoreTombstoned):
        WorkerDirectory.open(path)


def test_tombstone_holds_even_if_reason_cannot_be_written(tmp_path: Path) -> None:
    """The fallback is to delete the incarnation file, which also prevents startup."""
    init_worker(str(tmp_path / "w1"), IDENTITY, b"key")
    directory = WorkerDirectory.open(str(tmp_path / "w1"))
    (tmp_path / "w1" / "tombstone.json.tmp").mkdir()  # makes the write fail
    directory.tombstone("it was copied")
    directory.close()
    with pytest.raises(CorruptStore, match="missing"):
        WorkerDirectory.open(str(tmp_path / "w1"))


def test_missing_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(NotInitialised):
        WorkerDirectory.open(str(tmp_path / "none"))


def test_init_requires_empty_directory(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "file").touch()
    with pytest.raises(AlreadyInitialised):
        init_worker(str(tmp_path / "other"), IDENTITY, b"key")


def test_init_rejects_existing_store(tmp_path: Path) -> None:
    init_worker(str(tmp_path / "w1"), IDENTITY, b"key")
    with pytest.raises(AlreadyInitialised):
        init_worker(str(tmp_path / "w1"), IDENTITY, b"key")


def test_member_rejects_worker_directory(tmp_path: Path) -> None:
    init_worker(str(tmp_path / "w1"), IDENTITY, b"key")
    with pytest.raises(WrongIdentity, match="which is a worker"):
        DataDirectory.open(str(tmp_path / "w1"))


def test_worker_rejects_member_directory(tmp_path: Path) -> None:
    init_directory(
        str(tmp_path / "n1"),
        Identity(cluster_id=0xC1, store_id=1, name="n1"),
        HardState(term=0, vote=0, commit=0),
        entries=(),
        segment_bytes=65536,
    )
    with pytest.raises(WrongIdentity, match="is not a worker"):
        WorkerDirectory.open(str(tmp_path / "n1"))


def test_wrong_name_or_cluster_is_rejected(tmp_path: Path) -> None:
    init_worker(str(tmp_path / "w1"), IDENTITY, b"key")
    with pytest.raises(WrongIdentity, match="not to node w2"):
        WorkerDirectory.open(str(tmp_path / "w1"), name="w2")
    with pytest.raises(WrongIdentity, match="not to cluster"):
        WorkerDirectory.open(str(tmp_path / "w1"), cluster_id=0xC2)


@pytest.mark.parametrize("text", ["", "{}", '{"format": 2, "nodes": []}', '{"format": 1, "nodes": [{}]}'])
def test_malformed_members_file_is_ignored(
    tmp_path: Path, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    init_worker(str(tmp_path / "w1"), IDENTITY, b"key")
    (tmp_path / "w1" / NODES_FILE).write_text(text)
    directory = WorkerDirectory.open(str(tmp_path / "w1"))
    assert directory.nodes() == ()
    assert NODES_FILE in caplog.text
    directory.close()


def test_concurrent_member_list_writes_do_not_collide(tmp_path: Path) -> None:
    """The thread of a cancelled write keeps running while the next write starts."""
    init_worker(str(tmp_path / "w1"), IDENTITY, b"key")
    with closing(WorkerDirectory.open(str(tmp_path / "w1"))) as directory:
        # Each race preempts the first write at a different line of replace_file.
        for race in races(replace_file):
            race.run(lambda: directory.save_nodes(MEMBERS[:1]), lambda: directory.save_nodes(MEMBERS))
            assert directory.nodes() == MEMBERS


def test_read_error_does_not_hide_tombstone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    init_worker(str(tmp_path), IDENTITY, b"key")
    directory = WorkerDirectory.open(str(tmp_path))
    directory.tombstone("two processes use this store")
    directory.close()

    fail_stat(monkeypatch, TOMBSTONE_FILE)
    with pytest.raises(StorageFailed):
        WorkerDirectory.open(str(tmp_path))
