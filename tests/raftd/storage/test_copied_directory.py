"""A copy of a data directory must not start, because it may lack votes and entries of the original.

To detect copies, incarnation.json records the inodes of the directory, the identity file and itself. Every start
(``open_directory``) and clean shutdown (``mark_stopped``) replaces that file. ``init`` creates a store for node n1.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from zlib import crc32

import pytest

from raftd.base.filesystem import Inode
from raftd.storage.errors import (
    CopiedDirectory,
)
from tests.raftd.storage.directories import init, open_directory
from tests.verification.sim.disk import SimulatedDisk


def copy_tree(path: Path) -> Path:
    """Copy the directory to another path."""
    shutil.copytree(path, path.with_name("copy"))
    return path.with_name("copy")


def copy_with_hard_links(path: Path) -> Path:
    """Copy the directory with hard links, like some backups."""
    shutil.copytree(path, path.with_name("copy"), copy_function=os.link)
    return path.with_name("copy")


def replace_with_copy(path: Path) -> Path:
    """Replace the original with a copy, which may reuse its inode numbers."""
    copy_tree(path)
    shutil.rmtree(path)
    shutil.copytree(path.with_name("copy"), path)
    return path


@pytest.mark.parametrize("copy", [copy_tree, copy_with_hard_links, replace_with_copy])
@pytest.mark.parametrize("stopped", [True, False], ids=["clean shutdown", "no clean shutdown"])
def test_copied_directory_is_rejected(tmp_path: Path, copy: Callable[[Path], Path], stopped: bool) -> None:
    init(tmp_path / "n1")
    directory = open_directory(tmp_path / "n1")
    directory.log.close()
    if stopped:
        directory.mark_stopped()
    directory.close()

    path = copy(tmp_path / "n1")
    with pytest.raises(CopiedDirectory, match="is a copy of the data directory of node n1") as exc_info:
        open_directory(path)
    assert "raftctl node replace" in exc_info.value.hint


@pytest.mark.parametrize("stopped", [True, False], ids=["clean shutdown", "no clean shutdown"])
def test_copy_restored_in_place_is_detected(tmp_path: Path, stopped: bool) -> None:
    """As with ``cp -a copy/. n1``. The directory and its identity file keep their inodes."""
    path = tmp_path / "n1"
    init(path)
    directory = open_directory(path)
    directory.log.close()
    if stopped:
        directory.mark_stopped()
    copy = copy_tree(path)
    # Pin the inode, so that a file system without inode generations cannot reuse its number.
    (tmp_path / "pinned").hardlink_to(path / "incarnation.json")
    directory.close()

    # Another start replaces incarnation.json, so the inode recorded in the copy becomes stale.
    later = open_directory(path)
    later.log.close()
    later.close()

    shutil.copytree(copy, path, dirs_exist_ok=True)
    with pytest.raises(CopiedDirectory):
        open_directory(path)


def test_path_derived_inodes_are_not_mistaken_for_copy() -> None:
    """On such a file system, the inode of incarnation.json changes when the file is renamed into place."""

    class PathInodeDisk(SimulatedDisk):
        def inode(self, path: str) -> Inode:
            return Inode(number=crc32(path.encode()), version=0)

    disk = PathInodeDisk()
    init("/n1", disk)
    open_directory("/n1", disk).close()
    assert open_directory("/n1", disk).incarnation == 2


def test_renamed_directory_is_accepted(tmp_path: Path) -> None:
    init(tmp_path / "n1")
    open_directory(tmp_path / "n1").close()
    open_directory((tmp_path / "n1").rename(tmp_path / "n2")).close()
