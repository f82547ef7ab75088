"""Reports the files that calls leave in a temporary working directory, or in the temporary copy of their code."""

from __future__ import annotations

import os
import time
from pathlib import Path

from raftd.slot.work_dirs import walk_visible
from raftd.tasks import call_warnings

# A token bucket limits the polls that check every path. The others check only the first few.
_PATHS_PER_S = 5_000
_BURST_PATHS = 20_000
_QUICK_POLL_PATHS = 8

_NEWEST_FILE_COUNT = 2
_TIMESTAMP_TICK_NS = 20_000_000
"""Two changes this close together can have the same mtime."""


class CodeWatcher:
    """Detects new and modified files in a copy of the caller's code. It walks the tree only after a change.

    Args:
        is_exhaustive: whether even the polls after short calls check every path.
    """

    def __init__(self, directory: Path, *, is_exhaustive: bool = False) -> None:
        self._directory = directory
        self._is_exhaustive = is_exhaustive
        self._written: set[str] = set()  # what the last walk found
        self._polled_at_s = time.monotonic()
        self._tokens: float = _BURST_PATHS
        self._walk()
        self._must_walk = True

    def poll(self) -> str:
        """Return the path of a file that was written since the last poll, or ""."""
        paths = self._select_paths()
        changed = {path: stamp for path in paths if (stamp := _read_stamp(path)) != self._stamps[path]}
        # Calls that keep writing the same file, such as a log, need no walk.
        if not self._must_walk and (not changed or changed.keys() == self._written):
            self._stamps |= changed
            return min(changed, default="")
        old_stamps = self._stamps
        self._written = {file for file in self._walk() if self._stamps[file] != old_stamps.get(file)}
        return min(self._written, default="")

    def _select_paths(self) -> list[str]:
        previous_s, self._polled_at_s = self._polled_at_s, time.monotonic()
        self._tokens = min(self._tokens + (self._polled_at_s - previous_s) * _PATHS_PER_S, _BURST_PATHS)
        if self._tokens <= 0 and not self._is_exhaustive:
            return self._paths[:_QUICK_POLL_PATHS]
        self._tokens -= len(self._paths)
        return self._paths

    def _walk(self) -> list[str]:
        """Record the state of the tree, and return its files."""
        started_ns = time.time_ns()
        tree = dict(walk_visible(self._directory))
        directories = sorted(tree, key=lambda path: path.count(os.sep))
        files = [file for paths in tree.values() for file in paths]
        self._stamps = {path: _read_stamp(path) for path in (*directories, *files)}
        files.sort(key=self._stamps.__getitem__, reverse=True)
        # The paths that are most likely to change come first.
        self._paths = files[:_NEWEST_FILE_COUNT] + directories + files[_NEWEST_FILE_COUNT:]
        self._must_walk = any(
            abs(started_ns - self._stamps[path][0]) < _TIMESTAMP_TICK_NS for path in directories
        )
        return files


def _read_stamp(path: str) -> tuple[int, int]:
    """Return a path's mtime and size."""
    try:
        status = os.lstat(path)
    except OSError:  # a call removed it, or made it inaccessible
        return 0, 0
    return status.st_mtime_ns, status.st_size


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
                # The parent catches `Path(__file__).parent.parent`.
                self._modules, self._watcher = modules, CodeWatcher(self._code_dir.parent)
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
            hint = "set cwd= to a directory on the node ('private' for scratch files)"
            self._warn(name, "a temporary directory", f"return such files with outputs=[...], or {hint}")
        if path:
            hint = "write to shared storage, or use a relative path and return the file with outputs=[...]"
            self._warn(os.path.relpath(path, self._code_dir), "a temporary copy of its code", hint)
        return True

    def _warn(self, name: str, location: str, hint: str) -> None:
        text = f"a call or initializer wrote {name!r} to {location} on the node {self._node}, so the file is lost"
        call_warnings.print_and_warn_once(f"files in {location}", f"{text}\ntry: {hint}")
