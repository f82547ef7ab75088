"""Members, workers and ``recover`` reject data in an older format without modifying it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from raftd.backup import recover
from raftd.base.filesystem import RealFileSystem
from raftd.base.formats import BASE_FORMAT
from raftd.errors import IncompatibleVersion
from raftd.storage.directory import LOCK_FILE, DataDirectory, WorkerDirectory
from raftd.storage.identity import Identity, write_identity
from tests.support.old_versions import fingerprint_tree


@pytest.mark.parametrize(
    "open_directory",
    [
        pytest.param(lambda path: DataDirectory.open(str(path)), id="member"),
        pytest.param(lambda path: WorkerDirectory.open(str(path)), id="worker"),
        pytest.param(
            lambda path: recover.recover([path], path / "b", accept_loss=True, force=True), id="recover"
        ),
    ],
)
def test_old_directory_is_rejected_unchanged(
    open_directory: Callable[[Path], object], tmp_path: Path
) -> None:
    # Create a directory as version 0.4.0 would have left it.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftd.storage.identity.BASE_FORMAT", BASE_FORMAT - 1)
        patch.setattr("raftd.storage.identity.__version__", "0.4.0")
        write_identity(RealFileSystem(), str(tmp_path), Identity(cluster_id=1, store_id=1, name="n1"))
    (tmp_path / LOCK_FILE).write_text("1")

    before = fingerprint_tree(tmp_path)
    with pytest.raises(IncompatibleVersion, match=r"raftd 0\.4\.0"):
        open_directory(tmp_path)
    assert fingerprint_tree(tmp_path) == before
