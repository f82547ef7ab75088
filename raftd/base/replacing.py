"""Replace a file completely or not at all: write a new one beside it, then rename that.

The files of a node's log and identity use ``raftd.storage.identity.replace_file`` instead. It goes through
``raftd.base.filesystem``, which waits if no descriptor is free, and which tests can crash at every step.
"""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import BufferedRandom
from pathlib import Path

_PARTIAL = r"(?s)\..*\.raft-[0-9a-f]{8}\.part"


@contextmanager
def replacing(
    path: Path, *, mode: int = 0o666, modified_ns: int | None = None, durable: bool = False
) -> Iterator[BufferedRandom]:
    """Open a new file that gets this name at the end of the ``with`` block. After an error it is deleted.

    Args:
        mode: its rights, without those that the umask removes. Group and others get no rights that they did not have
            for the old file. Setuid and setgid are dropped.
        modified_ns: its modification time, if that is not now.
        durable: whether to wait until the file and its name would survive a loss of power.

    Raises:
        OSError: it names ``path``. Otherwise the error of a write would not say which disk is full.
    """
    partial = path.with_name(f".{path.name[:50]}.raft-{os.urandom(4).hex()}.part")  # a name has 255 bytes
    mode &= 0o777
    with suppress(OSError):  # usually there is no old file
        mode &= path.stat().st_mode | 0o700
    try:
        with _create_locked(partial, mode) as descriptor:
            # Close a copy before the rename: NFS reports a full disk only then, and the lock must stay.
            with open(partial, "r+b", opener=lambda *_: os.dup(descriptor)) as file:
                yield file
                if durable:
                    file.flush()
                    os.fsync(file.fileno())
            if modified_ns is not None:
                os.utime(descriptor, ns=(modified_ns, modified_ns))
            partial.replace(path)
        if durable:
            directory = os.open(path.parent, os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)
    except BaseException as error:
        with suppress(OSError):  # it may not exist, and the first error matters more
            partial.unlink()
        if isinstance(error, OSError) and error.filename in (None, str(partial)):
            error.filename = str(path)
        raise


@contextmanager
def _create_locked(partial: Path, mode: int) -> Iterator[int]:
    """Create a file, and yield a descriptor with a lock. The lock tells ``remove_abandoned`` that it is in use."""
    while True:
        descriptor = os.open(partial, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
        try:
            with suppress(OSError):  # on a file system without locks, `remove_abandoned` gets none either
                fcntl.flock(descriptor, fcntl.LOCK_EX)
            if partial.exists():  # otherwise it was removed before it had the lock
                yield descriptor
                return
        finally:
            os.close(descriptor)


def remove_abandoned(directory: Path) -> None:
    """Remove the incomplete files that ``replacing`` has left in a directory because its process was killed."""
    try:
        names = os.listdir(directory)
    except OSError:  # it does not exist yet, or its user may only write to it
        return
    for name in filter(re.compile(_PARTIAL).fullmatch, names):
        with suppress(OSError):  # it is in use, has just been renamed, or belongs to another user
            descriptor = os.open(directory / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
                os.unlink(directory / name)
            finally:
                os.close(descriptor)
