"""`CodeWatcher` finds writes without walking the tree after every call."""

import os
import time
from pathlib import Path

import pytest

from raftd.calls.runner import undeclared_files
from raftd.calls.runner.undeclared_files import CodeWatcher
from raftd.slot.attempt.work_dirs import walk_visible


def test_unchanged_tree_and_growing_log_need_no_walk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    watcher = CodeWatcher(tmp_path)
    (log := tmp_path / "log").touch()
    os.utime(tmp_path, (1, 1))
    assert watcher.poll() == str(log)
    monkeypatch.delattr(undeclared_files, "walk_visible")
    assert not watcher.poll()
    log.write_text("line")
    assert watcher.poll() == str(log)
    assert not watcher.poll()


def test_new_file_within_one_timestamp_tick_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now_ns = tmp_path.stat().st_mtime_ns
    monkeypatch.setattr(time, "time_ns", lambda: now_ns)
    watcher = CodeWatcher(tmp_path)
    assert not watcher.poll()
    (file := tmp_path / "file").touch()
    os.utime(tmp_path, ns=(now_ns, now_ns))
    assert watcher.poll() == str(file)


def test_polls_keep_to_their_time_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0

    def walk_slowly(directory: Path) -> object:
        nonlocal now_s
        now_s += 1
        return walk_visible(directory)

    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    monkeypatch.setattr(undeclared_files, "walk_visible", walk_slowly)
    watcher, exhaustive = CodeWatcher(tmp_path), CodeWatcher(tmp_path, is_exhaustive=True)
    (first := tmp_path / "first").touch()
    os.utime(tmp_path, (1, 1))
    assert watcher.poll() == exhaustive.poll() == str(first)
    (second := tmp_path / "second").touch()
    assert (watcher.poll(), exhaustive.poll()) == ("", str(second))
    now_s += 60
    assert watcher.poll() == str(second)
