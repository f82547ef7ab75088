"""The files of ``--stdout`` and ``--stderr``.

A program writes to them directly, so it never waits for the slot, and it gets the error if the disk is full. The slot
copies what they get to its own stdout and stderr, from which raftd takes the output for ``raftctl logs``.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from raftd.slot.launch import Launch
from raftd.tasks.context import TaskFailed

COPY_INTERVAL_MS = 100
_COPY_BYTES = 1024 * 1024


class LogFiles:
    """The open files of one program.

    Attributes:
        descriptors: their descriptors, by those that they replace (1 and 2).
    """

    def __init__(self, descriptors: dict[int, int]) -> None:
        self.descriptors = descriptors
        self._copied_bytes = {
            fd: 0 for fd, file in descriptors.items() if stat.S_ISREG(os.fstat(file).st_mode)
        }
        if len(self._copied_bytes) == 2 and os.path.sameopenfile(descriptors[1], descriptors[2]):
            del self._copied_bytes[2]

    def copy(self) -> bool:
        """Copy a part of what the files have got since the last call. Return whether there was anything."""
        has_copied = False
        for fd, copied in self._copied_bytes.items():
            # `echo >/dev/stderr` opens the file again, and empties it.
            offset = copied if os.fstat(self.descriptors[fd]).st_size >= copied else 0
            if data := os.pread(self.descriptors[fd], _COPY_BYTES, offset):
                self._copied_bytes[fd] = offset + os.write(fd, data)
                has_copied = True
        return has_copied


@contextmanager
def open_log_files(launch: Launch, directory: str | None) -> Iterator[LogFiles]:
    """Create or empty the files of an attempt, and their directories. At the end, copy the rest of them.

    Args:
        directory: the working directory of the program; None if it is deleted afterwards.

    Raises:
        TaskFailed: a file cannot be written, or would be deleted with the directory.
    """
    descriptors = {}
    with ExitStack() as files:
        for fd, name in ((1, launch.request.stdout), (2, launch.request.stderr)):
            if not name:
                continue
            if directory is None and not os.path.isabs(name):
                raise TaskFailed(
                    f"{name!r} would be deleted with the task's directory; choose one of this node with --cwd"
                )
            descriptors[fd] = _create(os.path.join(directory or "", launch.recode(name)), launch.umask)
            files.callback(os.close, descriptors[fd])
        logs = LogFiles(descriptors)
        yield logs
        while logs.copy():
            continue


def _create(path: str, umask: int | None) -> int:
    previous_umask = None if umask is None else os.umask(umask)
    try:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        # With O_APPEND, stdout and stderr can be the same file.
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o666)
    except OSError as error:
        raise TaskFailed(f"the output cannot be written to {path!r}: {error.strerror}") from None
    finally:
        if previous_umask is not None:
            os.umask(previous_umask)
