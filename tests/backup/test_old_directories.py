"""Data directories of version 0.2.0: a node refuses them, and ``recover`` reads them. Neither changes anything."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from raftd.backup import recover
from raftd.base.filesystem import RealFileSystem
from raftd.security import join_file
from raftd.storage.directory import WorkerDirectory
from raftd.storage.identity import IDENTITY_FILE, Identity, check_version, write_identity
from raftd.storage.refusals import OldDirectory
from tests.old_versions import tree_of, unpack_old_cluster
from tests.support import free_port

LAST_FORMAT_OF_0_2_0 = 4


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """The directory of a stopped local cluster of 0.2.0."""
    return unpack_old_cluster(tmp_path)


def test_a_member_says_what_to_do_and_changes_nothing(old: Path, tmp_path: Path) -> None:
    [founder] = join_file.prepare("new", [f"127.0.0.1:{free_port()}"], ())
    path = tmp_path / "n1.join"
    join_file.write(path, founder)
    before = tree_of(old)
    command = [sys.executable, "-m", "raftd", "run", "--join-file", str(path), "--data-dir", f"{old}/n1/data"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ended.returncode == 3
    assert "raftd 0.2.0" in ended.stderr
    assert "raftd recover" in ended.stderr
    assert tree_of(old) == before


def test_a_worker_refuses_its_directory_too(old: Path) -> None:
    before = tree_of(old)
    with pytest.raises(OldDirectory):
        WorkerDirectory.open(f"{old}/w1/data", moved=True)
    assert tree_of(old) == before


def test_recover_reads_the_directories_although_they_are_a_majority(old: Path, tmp_path: Path) -> None:
    before = tree_of(old)
    found = recover.recover([old / "n1" / "data", old / "w1" / "data"], tmp_path / "new.backup")
    assert (found.counts.pending, found.counts.succeeded) == (2, 1)
    assert (found.tasks_without_files, found.missing_names) == ((), ())
    assert "raftd 0.2.0" in found.unusable["n1"]
    assert tree_of(old) == before


def test_a_new_directory_has_a_format_that_0_2_0_refuses(tmp_path: Path) -> None:
    write_identity(RealFileSystem(), str(tmp_path), Identity(1, 1, "n1"))
    check_version(RealFileSystem(), str(tmp_path))
    assert json.loads((tmp_path / IDENTITY_FILE).read_bytes())["format"] > LAST_FORMAT_OF_0_2_0
