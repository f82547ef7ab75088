"""The sync helpers, and the durability of atomic file replacement.

`SyncRecorder` fakes the sync system calls: `calls` lists each with the paths that existed then, `unsynced()` returns
the paths that a power failure could lose, and setting `errno` makes them fail.
"""

import ctypes
import errno
import os
from pathlib import Path

import pytest

from raftd.base import durability
from raftd.base.replacing import replacing
from tests.support.syncs import SyncRecorder


def test_replacing_syncs_contents_before_the_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncs = SyncRecorder(tmp_path, monkeypatch)
    path = tmp_path / "file"
    with replacing(path) as file:
        file.write(b"new")

    (_, paths_at_file_sync), (_, paths_at_directory_sync) = syncs.calls
    assert path not in paths_at_file_sync
    assert path in paths_at_directory_sync
    assert syncs.unsynced() == []


def test_only_new_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncs = SyncRecorder(tmp_path, monkeypatch)
    durability.make_directories(tmp_path / "a/b/c")
    assert syncs.unsynced() == []
    assert len(syncs.calls) == 3  # one per new directory

    syncs.calls.clear()
    durability.make_directories(tmp_path / "a/b/c")
    assert syncs.unsynced() == []
    assert not syncs.calls


def test_file_system_without_fsync_is_writable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    SyncRecorder(tmp_path, monkeypatch).errno = errno.EINVAL
    with replacing(tmp_path / "file") as file:
        file.write(b"new")
    assert (tmp_path / "file").read_bytes() == b"new"


def test_renamed_directory_is_still_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncs = SyncRecorder(tmp_path, monkeypatch)
    (tmp_path / "new name").mkdir()  # as if "old name" was renamed just before the sync
    durability.sync_file_systems([tmp_path / "old name"])
    assert syncs.unsynced() == []


def test_write_only_directory_falls_back_to_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def deny(*_: object) -> int:  # file modes would not stop root
        raise PermissionError(errno.EACCES, "Permission denied")

    calls: list[str] = []
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", deny)
        patch.setattr(os, "sync", lambda: calls.append("sync"))
        durability.sync_directory(tmp_path)
    assert calls == ["sync"]


def test_missing_syncfs_falls_back_to_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: object())  # a libc without syncfs
    monkeypatch.setattr(os, "sync", lambda: calls.append("sync"))
    durability.sync_file_systems([tmp_path, Path("/dev")])  # one sync covers both file systems
    assert calls == ["sync"]
