"""Removes what a killed interpreter leaves in ``/dev/shm``, where it would use memory until the machine restarts.

A file there does not say which process has created it. So the interpreter and its forks write a note into the
interpreter's directory for each ``SharedMemory`` and each semaphore that they create with ``multiprocessing``. A note
is an empty file. Only files with a note are ever removed.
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

_SHM = "/dev/shm/"

# The standard library has no types for these modules.
_multiprocessing: Any = import_module("_multiprocessing")
_posixshmem: Any = import_module("_posixshmem")


class SharedMemoryTracker:
    """Writes the notes of this process from now on (Linux).

    Args:
        tmp_dir: the directory of the interpreter.
    """

    def __init__(self, tmp_dir: Path) -> None:
        self._tmp_dir = tmp_dir
        self._markers: dict[
            Path, str
        ] = {}  # by note: a path that leads to its file while this process uses it
        real_shm_open, add = _posixshmem.shm_open, self._add

        def shm_open(path: str, flags: int, mode: int = 0o777) -> int:
            if tracker := sys.modules.get("multiprocessing.resource_tracker"):
                tracker._resource_tracker._send = partial(_send_to_tracker, tracker._resource_tracker)
            fd: int = real_shm_open(path, flags, mode)
            if flags & os.O_EXCL:
                add(path.lstrip("/"), f"/proc/self/fd/{fd}")
            return fd

        class SemLock(_multiprocessing.SemLock):  # type: ignore[misc]  # its base has no types
            def __init__(self, *_: object, **__: object) -> None:
                if self.name:  # otherwise the semaphore has no file
                    name = f"sem.{self.name.lstrip('/')}"
                    add(name, _SHM + name)

        _posixshmem.shm_open, _multiprocessing.SemLock = shm_open, SemLock

    def _add(self, name: str, path: str) -> None:
        marker = self._tmp_dir / f"{_identify(path)}.{name}.shm"
        with suppress(OSError):  # the disk is full; the task can go on, and its file is only not removed
            marker.touch()
            self._markers[marker] = path

    def untrack_closed(self) -> None:
        """Remove the notes of files that this process has closed. A call may have returned their names."""
        for marker, path in list(self._markers.items()):
            if not marker.name.startswith(f"{_identify(path)}."):
                del self._markers[marker]
                marker.unlink(missing_ok=True)


def _send_to_tracker(tracker: Any, command: str, name: str, kind: str) -> None:
    """Hide shared memory from the resource tracker of ``multiprocessing``.

    When the interpreter dies, the tracker would also remove memory of the submitter that a function has only opened.
    """
    if kind != "shared_memory":
        type(tracker)._send(tracker, command, name, kind)


def _identify(path: str) -> str:
    """Return an id of this file that is unique even across restarts of the machine; empty if the file is missing."""
    try:
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}-{os.stat(path).st_ino}"
    except OSError:
        return ""


def remove_leaked(tmp_dirs: Iterable[Path]) -> None:
    """Remove the files of interpreters that have ended with all their processes, unless another process uses them."""
    markers = [marker.stem.partition(".") for tmp_dir in tmp_dirs for marker in tmp_dir.glob("*.shm")]
    leaked = {_SHM + name for identity, _, name in markers if identity and identity == _identify(_SHM + name)}
    for process in Path("/proc").glob("[0-9]*") if leaked else ():
        with suppress(OSError):  # the process has ended, or belongs to another user
            text = os.fsdecode((process / "maps").read_bytes())
            leaked = {path for path in leaked if f" {path}\n" not in text}
    for path in leaked:
        with suppress(OSError):  # another process has just removed it
            os.unlink(path)
