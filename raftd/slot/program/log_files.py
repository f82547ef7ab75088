"""Output redirection for ``--stdout`` and ``--stderr``.

The program writes to the files directly, so it never blocks on the slot and sees disk-full errors itself. The slot
tails them to its own stdout and stderr, which raftd captures for ``raftctl logs``.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from raftd.base.durability import make_directories, sync_in_place
from raftd.base.paths import exists
from raftd.slot.attempt.launch import Launch
from raftd.tasks.context import AttemptFailed

REPLICATION_INTERVAL_MS = 100
_COPY_BYTES = 1024 * 1024


class LogFiles:
    """A program's open log files.

    Attributes:
        descriptors: maps each redirected stream (1 or 2) to its log file's descriptor.
        stdout_path: where a checkpoint finds stdout: empty if it is not redirected, and None if it goes to a device.
    """

    def __init__(self, descriptors: dict[int, int], stdout_path: str = "") -> None:
        self.descriptors = descriptors
        self._marker: Path | None = None
        statuses = {fd: os.fstat(file) for fd, file in descriptors.items()}
        # What a file already holds is the output of earlier attempts.
        self._copied_bytes = {fd: item.st_size for fd, item in statuses.items() if stat.S_ISREG(item.st_mode)}
        if len(self._copied_bytes) == 2 and os.path.sameopenfile(descriptors[1], descriptors[2]):
            del self._copied_bytes[2]
        self.stdout_path = (
            os.fsencode(stdout_path) if 1 in self._copied_bytes or 1 not in descriptors else None
        )

    def hold_stdout(self, marker: Path | None) -> None:
        """Copy no stdout until this file exists, because a restore will rewrite it. None ends the wait."""
        self._marker = marker

    def copy(self) -> bool:
        """Copy the next chunk of new output from each file. Return whether there was any."""
        has_copied = False
        for fd, copied_bytes in self._copied_bytes.items():
            if fd == 1 and self._marker is not None and not exists(self._marker):
                continue
            # `echo >/dev/stderr` reopens and truncates the file.
            offset = copied_bytes if os.fstat(self.descriptors[fd]).st_size >= copied_bytes else 0
            if data := os.pread(self.descriptors[fd], _COPY_BYTES, offset):
                self._copied_bytes[fd] = offset + os.write(fd, data)
                has_copied = True
        return has_copied


@contextmanager
def open_log_files(launch: Launch, directory: str | None) -> Iterator[LogFiles]:
    """Open an attempt's log files, creating directories as needed.

    They are truncated, unless the attempt resumes from a checkpoint that cannot restore them.
    On exit, copy any remaining output and sync the files, so that a successful task's logs are durable.

    Args:
        directory: the program's working directory, or None if it is temporary.

    Raises:
        AttemptFailed: a file is not writable, or would be deleted with the temporary directory.
    """
    descriptors, paths = {}, {}
    with ExitStack() as files:
        for fd, name in ((1, launch.request.stdout), (2, launch.request.stderr)):
            if not name:
                continue
            if directory is None and not os.path.isabs(name):
                raise AttemptFailed(
                    f"{name!r} would be deleted with the task directory; set a persistent one with --cwd"
                )
            paths[fd] = os.path.join(directory or "", launch.recode(name))
            point = launch.request.resume_from
            is_continued = point is not None and not (fd == 1 and point.has_stdout)
            descriptors[fd] = _open_log(paths[fd], launch.umask, 0 if is_continued else os.O_TRUNC)
            files.callback(os.close, descriptors[fd])
        logs = LogFiles(descriptors, paths.get(1, ""))
        yield logs
        logs.hold_stdout(None)
        while logs.copy():
            continue
        for fd, path in paths.items():
            try:
                sync_in_place(descriptors[fd], Path(path))
            except OSError as error:
                raise AttemptFailed(f"cannot sync output to {path!r}: {error.strerror}") from None


def _open_log(path: str, umask: int | None, flags: int) -> int:
    previous_umask = None if umask is None else os.umask(umask)
    try:
        make_directories(Path(os.path.dirname(path)))
        # O_APPEND allows stdout and stderr to share a file.
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | flags, 0o666)
    except OSError as error:
        raise AttemptFailed(f"cannot write output to {path!r}: {error.strerror}") from None
    finally:
        if previous_umask is not None:
            os.umask(previous_umask)
