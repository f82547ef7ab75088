"""Best-effort record of the undeclared files that this user has downloaded, which a later run's files may replace.

``$XDG_STATE_HOME/raftctl/_downloads`` holds each file's inode, size and mtime, so an edited file no longer matches.

Any other local file is kept: a task that appends to ``results.csv`` in an empty directory must not cost the user their
rows.
"""

import os
import struct
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from raftctl.discovery.target import state_home
from raftd.base.durability import make_directories
from raftd.errors import RaftdError

MAX_BYTES = 4 * 1024 * 1024
"""At this size, about 170,000 entries, the file is rotated once."""

_FILE, _ROTATED_FILE = "_downloads", "_downloads.1"
_ENTRY = struct.Struct("<QQd")


class DownloadHistory:
    """The downloads before the first query."""

    def is_unmodified(self, path: Path) -> bool:
        """Return whether a download wrote this file, and nothing has changed it since."""
        return _encode(path) in self._entries

    def add(self, path: Path) -> None:
        """Record a file that a download has just written."""
        with suppress(OSError, RaftdError):  # the next download then keeps both versions
            make_directories(directory := state_home(), 0o700)
            with open(directory / _FILE, "ab", buffering=0) as file:
                file.write(_encode(path))
                if file.tell() >= MAX_BYTES:
                    os.replace(directory / _FILE, directory / _ROTATED_FILE)

    @cached_property
    def _entries(self) -> bytes:
        entries = b""
        for name in (_FILE, _ROTATED_FILE):
            with suppress(OSError, RaftdError):
                entries += (state_home() / name).read_bytes()
        return entries


def _encode(path: Path) -> bytes:
    status = path.lstat()
    return _ENTRY.pack(status.st_ino, status.st_size, status.st_mtime)
