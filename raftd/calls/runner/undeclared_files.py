"""Reports the files that calls leave in a temporary working directory, or in the temporary copy of their code.

The copy is polled, because inotify needs Linux, and each interpreter would take one of the user's 128 instances.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from pathlib import Path

from raftd.calls.reporting import call_warnings
from raftd.environment.setup_status import SETUP
from raftd.slot.attempt.work_dirs import walk_visible
from raftd.spec.file_names import FILES_GUIDE

_Stamps = dict[str, tuple[int, int]]
"""The mtime and size of each path."""

# A token bucket limits polling to this share of the elapsed time.
_TIME_SHARE = 0.05
_BURST_S = 0.5

_TIMESTAMP_TICK_NS = 20_000_000
"""Two changes this close together can have the same mtime."""


class CodeWatcher:
    """Detects new and modified files in a copy of the caller's code. It walks the tree only after a change.

    Args:
        is_exhaustive: whether to poll even when the time budget is used up.
    """

    def __init__(self, directory: Path, *, is_exhaustive: bool = False) -> None:
        self._directory = directory
        self._is_exhaustive = is_exhaustive
        self._budget_s = _BURST_S
        self._polled_at_s = time.monotonic()
        self._directories: _Stamps = {}
        self._files: _Stamps = {}
        self._must_walk = False  # whether a directory can change without a new mtime
        self._walk()

    def poll(self) -> str:
        """Return the path of a newly written file, or "". A poll that exceeds the budget leaves it to a later one."""
        started_s = time.monotonic()
        self._budget_s = min(self._budget_s + (started_s - self._polled_at_s) * _TIME_SHARE, _BURST_S)
        path = self._find_written() if self._budget_s > 0 or self._is_exhaustive else ""
        self._polled_at_s = time.monotonic()
        self._budget_s -= self._polled_at_s - started_s
        return path

    def _find_written(self) -> str:
        old_files = self._files
        if self._must_walk or _read_stamps(self._directories) != self._directories:
            self._walk()
        else:
            self._files = _read_stamps(old_files)
        return min((file for file, stamp in self._files.items() if stamp != old_files.get(file)), default="")

    def _walk(self) -> None:
        started_ns = time.time_ns()
        tree = dict(walk_visible(self._directory))
        self._directories = _read_stamps(tree)
        self._files = _read_stamps(file for files in tree.values() for file in files)
        self._must_walk = any(
            abs(started_ns - mtime_ns) < _TIMESTAMP_TICK_NS for mtime_ns, _ in self._directories.values()
        )


def _read_stamps(paths: Iterable[str]) -> _Stamps:
    stamps = {}
    for path in paths:
        try:
            status = os.lstat(path)
        except OSError:  # a call removed it, or made it inaccessible
            continue
        stamps[path] = status.st_mtime_ns, status.st_size
    return stamps


class UndeclaredFiles:
    """Watches one interpreter's attempts.

    Args:
        modules_dir: where the caller's modules are extracted. Its parent must hold nothing else.
        project_dir: the copy of the project that the attempts run in, if any.
    """

    def __init__(self, modules_dir: Path, project_dir: Path | None) -> None:
        self._code_dir = project_dir or modules_dir
        self._is_project = project_dir is not None
        self._watcher: CodeWatcher | None = None
        self._modules = self._node = ""
        self._watches_workdir = False

    def start(self, node: str, modules: str, *, watches_workdir: bool) -> None:
        """Mark the start of an attempt whose code is in place.

        Args:
            modules: see ``RuntimeEnv.modules``.
            watches_workdir: whether its working directory is temporary, and the caller may not expect that.
        """
        self._node, self._watches_workdir = node, watches_workdir
        if not self._is_project:
            if modules and modules != self._modules:
                self._modules = modules
                # The parent catches `Path(__file__).parent.parent`. A job has no caller to warn later.
                self._watcher = CodeWatcher(self._code_dir.parent, is_exhaustive=SETUP.runs_jobs)
        elif watches_workdir:
            self._watcher = self._watcher or CodeWatcher(self._code_dir, is_exhaustive=True)
        else:
            self._watcher = None

    def finish(self, deleted_name: str, *, has_added_files: bool) -> bool:
        """Warn if the attempt wrote a file that is lost. Return whether it did.

        Args:
            deleted_name: the result of ``WorkDir.clean``.
            has_added_files: whether the call chose its own output files, which can be anywhere.
        """
        path = self._watcher.poll() if self._watcher else ""
        name = deleted_name if self._watches_workdir else ""
        if has_added_files or not (name or path):
            return False
        if name:
            hint = "return the file's bytes, or set cwd= to shared storage ('private' for scratch files)"
            self._warn(name, "a temporary directory", hint)
        if path:
            hint = "return the file's bytes, or write to an absolute path on shared storage"
            self._warn(os.path.relpath(path, self._code_dir), "a temporary copy of its code", hint)
        return True

    def _warn(self, name: str, location: str, hint: str) -> None:
        text = f"a call or initializer wrote {name!r} to {location} on the node {self._node}, so the file is lost"
        call_warnings.print_and_warn_once(f"files in {location}", f"{text}\ntry: {hint}; {FILES_GUIDE}")
