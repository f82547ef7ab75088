"""Tests for compaction and startup on the real file system, with 4 KiB log segments.

``write_snapshot`` writes ``BODY`` with the configuration ``VOTERS`` to a temporary file, which ``publish`` renames.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from raftd.base.filesystem import RealFileSystem
from raftd.raft.types import HardState, Snapshot
from raftd.storage.directory import DataDirectory, init_directory
from raftd.storage.errors import CorruptStore, StorageFailed
from raftd.storage.identity import Identity
from tests.raftd.storage.logs import (
    BOOTSTRAP,
    BOOTSTRAP_HARD_STATE,
    CLUSTER_ID,
    SEGMENT_BYTES,
    STORE_ID,
    entry,
)
from tests.raftd.storage.stores import BODY, VOTERS, write_snapshot


def init_real_directory(tmp_path: Path) -> str:
    path = str(tmp_path / "n1")
    identity = Identity(CLUSTER_ID, STORE_ID, "n1")
    init_directory(path, identity, BOOTSTRAP_HARD_STATE, [BOOTSTRAP], segment_bytes=SEGMENT_BYTES)
    return path


def test_append_to_a_deleted_segment_fails(tmp_path: Path) -> None:
    path = init_real_directory(tmp_path)
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    [segment] = Path(path, "log").glob("*.wal")
    segment.unlink()

    with pytest.raises(StorageFailed, match=segment.name):
        directory.log.append(HardState(term=2, vote=7, commit=1), [entry(2, term=2)], sync=True)
    directory.log.close()
    directory.close()


def test_compaction_and_install_on_real_file_system(tmp_path: Path) -> None:
    path = init_real_directory(tmp_path)
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    for index in range(2, 30):
        directory.log.append(
            HardState(term=2, vote=7, commit=index), [entry(index, term=2, data=b"d" * 700)], sync=True
        )

    # Compaction deletes segments.
    before = len(os.listdir(f"{path}/log"))
    snapshot = directory.snapshots.publish(write_snapshot(directory, index=25, term=2))
    directory.log.compact(20)
    assert len(os.listdir(f"{path}/log")) < before - 3

    # An open snapshot stays readable after it is replaced.
    reader = directory.snapshots.open(snapshot)
    assert directory.snapshots.publish(write_snapshot(directory, index=26, term=2)).index == 26
    assert b"".join(iter(lambda: reader.read(1000), b"")) == BODY
    reader.close()
    directory.log.close()
    directory.close()

    # The compacted log survives a restart.
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    assert 10 < directory.recovered.base_index <= 20  # only whole segments are deleted
    assert directory.recovered.last_index == 29
    assert directory.recovered.hard_state == HardState(term=2, vote=7, commit=29)

    # A received snapshot replaces the whole log.
    writer = write_snapshot(directory, index=40, term=3, received=True)
    directory.log.install(writer.publish(), HardState(term=3, vote=0, commit=40), [entry(41, term=3)])
    assert len([name for name in os.listdir(f"{path}/log") if name.endswith(".wal")]) == 1
    directory.log.close()
    directory.close()

    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    assert directory.recovered.entries == [entry(41, term=3)]
    assert directory.snapshots.newest == Snapshot(
        index=40, term=3, configuration=VOTERS, size_bytes=len(BODY)
    )
    assert os.listdir(f"{path}/snapshots") == [f"{40:016x}-{3:016x}.snapshot"]
    directory.log.close()
    directory.close()


def test_failed_startup_closes_all_files(tmp_path: Path) -> None:
    path = init_real_directory(tmp_path)
    directory = DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    # A local snapshot beyond the end of the log makes startup fail after it has opened the log.
    directory.snapshots.publish(write_snapshot(directory, index=9, term=2))
    directory.log.close()
    directory.close()

    before = len(os.listdir("/dev/fd"))
    with pytest.raises(CorruptStore):
        DataDirectory.open(path, segment_bytes=SEGMENT_BYTES)
    assert len(os.listdir("/dev/fd")) == before


def test_unknown_file_system_size_counts_as_unlimited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fs = RealFileSystem()
    assert 0 < fs.available_bytes(str(tmp_path)) < sys.maxsize
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((0,) * 10))
    assert fs.available_bytes(str(tmp_path)) == sys.maxsize
