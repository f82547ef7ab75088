"""The cost of validating download paths. Their safety is tested with the commands that download."""

import os
from pathlib import Path
from typing import Any

import pytest

from raftctl.client.blobs.destination import Destination
from raftd.base.durability import sync_file_systems


def test_work_is_linear_in_directory_depth(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    depth = 60
    names = ["d/" * count for count in range(1, depth + 1)]
    (tmp_path / names[-1]).mkdir(parents=True)
    examined, stat = [], os.stat

    def count_stat(path: Any, **options: Any) -> os.stat_result:
        examined.append(path)
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", count_stat)
    monkeypatch.setattr(os, "lstat", lambda path: count_stat(path, follow_symlinks=False))
    destination = Destination("t1", tmp_path)
    for name in names:
        assert destination.resolve_path(f"{name}file") == tmp_path / name / "file"
    sync_file_systems(tmp_path / name for name in names)
    assert depth <= len(examined) <= 4 * depth
