"""Cleanup of the ``/dev/shm`` files that a killed interpreter would otherwise leak until reboot.

These files do not record their creator. The interpreter and its forks therefore create an empty marker file in the
interpreter's directory for each ``multiprocessing`` semaphore and ``SharedMemory``. Only marked files are ever removed.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from raftd.base.boot import read_boot_id
from raftd.base.paths import is_dir
from raftd.base.tree_removal import remove_tree

_SHM = "/dev/shm/"

# These modules have no type stubs.
_multiprocessing: Any = import_module("_multiprocessing")
_posixshmem: Any = import_module("_posixshmem")


class SharedMemoryTracker:
    """Patches ``multiprocessing`` to create markers in the interpreter's ``tmp_dir`` (Linux only)."""

    def __init__(self, tmp_dir: Path) -> None:
        self._tmp_dir = tmp_dir
        self._markers: dict[Path, str] = {}  # marker -> a path that resolves to its file while in use
        real_shm_open, add_marker = _posixshmem.shm_open, self._add_marker

        def shm_open(path: str, flags: int, mode: int = 0o777) -> int:
            if tracker := sys.modules.get("multiprocessing.resource_tracker"):
                tracker._resource_tracker._send = partial(_send_to_tracker, tracker._resource_tracker)
            fd: int = real_shm_open(path, flags, mode)
            if flags & os.O_EXCL:
                add_marker(path.lstrip("/"), f"/proc/self/fd/{fd}")
            return fd

        class SemLock(_multiprocessing.SemLock):  # type: ignore[misc]  # untyped base class
            def __init__(self, *_: object, **__: object) -> None:
                if self.name:  # unnamed semaphores have no file
                    name = f"sem.{self.name.lstrip('/')}"
                    add_marker(name, _SHM + name)

        _posixshmem.shm_open, _multiprocessing.SemLock = shm_open, SemLock

    def _add_marker(self, name: str, path: str) -> None:
        if not (file_id := _file_id(path)):
            return  # risk a leak rather than remove another program's file after a reboot
        marker = self._tmp_dir / f"{file_id}.{name}.shm"
        with suppress(OSError):  # disk full: risk a leak rather than fail the task
            marker.touch()
            self._markers[marker] = path

    def untrack_closed(self) -> None:
        """Drop the markers of files that this process has closed, since a call may have returned their names."""
        for marker, path in list(self._markers.items()):
            if not marker.name.startswith(f"{_file_id(path)}."):
                del self._markers[marker]
                marker.unlink(missing_ok=True)


def make_tracked_directory(tmp_dir: Path) -> str:
    """Create a directory in shared memory that `remove_leaked` deletes. Raises ``OSError``."""
    os.mkdir(path := f"{_SHM}raftd-{os.urandom(8).hex()}", 0o700)
    (tmp_dir / f"{_file_id(path)}.{os.path.basename(path)}.shm").touch()
    return path


def _send_to_tracker(tracker: Any, command: str, name: str, kind: str) -> None:
    """Hide shared memory from the ``multiprocessing`` resource tracker.

    When the interpreter dies, the tracker would also unlink the submitter's segments that a call merely attached to.
    """
    if kind != "shared_memory":
        type(tracker)._send(tracker, command, name, kind)


def _file_id(path: str) -> str:
    """Return a file id that is unique across reboots, or "" if the file is missing or the boot id is unknown."""
    try:
        boot_id = read_boot_id()
        return f"{boot_id}-{os.stat(path).st_ino}" if boot_id else ""
    except OSError:
        return ""


def remove_leaked(tmp_dirs: Iterable[Path]) -> None:
    """Remove the marked files that no process has mapped. The interpreters' process trees must be gone."""
    markers = [marker.stem.partition(".") for tmp_dir in tmp_dirs for marker in tmp_dir.glob("*.shm")]
    leaked = {_SHM + name for identity, _, name in markers if identity and identity == _file_id(_SHM + name)}
    for process in Path("/proc").glob("[0-9]*") if leaked else ():
        with suppress(OSError):  # the process exited or belongs to another user
            mappings = os.fsdecode((process / "maps").read_bytes())
            leaked = {path for path in leaked if f" {path}\n" not in mappings}
    for path in leaked:
        with suppress(OSError):  # removed concurrently
            (remove_tree if is_dir(path) else os.unlink)(Path(path))
