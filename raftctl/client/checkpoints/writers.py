"""Keeps the descriptors that write to a task's files valid across a restore, which rewrites those files in place.

Without ``O_APPEND``, a descriptor would keep its offset, and overwrite what has been restored.
"""

from __future__ import annotations

import fcntl
import glob
import os
import re
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftctl.client.checkpoints.open_files import iter_writable_files
from raftd import errors
from raftd.files import offsets
from raftd.spec.checkpoints import CheckpointContext


class Writer(NamedTuple):
    """A descriptor that writes sequentially. `name` is relative to the task's directory, and empty for our own."""

    descriptor: offsets.Descriptor
    offset: int
    name: str = ""


def find_writers(root: Path) -> list[Writer]:
    """Return this process's writers, and on Linux those of other processes below a resolved path."""
    own = []
    for fd, status in iter_writable_files():
        with suppress(OSError):  # just closed
            offset = os.lseek(fd, 0, os.SEEK_CUR)
            if _is_sequential(fcntl.fcntl(fd, fcntl.F_GETFL), offset, status.st_size):
                own.append(Writer(offsets.Descriptor(os.getpid(), fd, status.st_ino), offset))
    # A shell shares the offset of a descriptor that it passes on.
    shared = {(writer.descriptor.inode, writer.offset) for writer in own}
    return own + [item for item in _iter_others(root) if (item.descriptor.inode, item.offset) not in shared]


def check_writers(writers: Iterable[Writer], names: Container[str], context: CheckpointContext) -> None:
    """Raise ``Rejected`` if `continue_at_ends` could not move a writer of these files."""
    for writer in writers:
        if writer.name in names:
            _seek(writer, os.SEEK_CUR, context)


def continue_at_ends(writers: Iterable[Writer], inodes: Container[int], context: CheckpointContext) -> None:
    """Move the writers of these files to their ends, as if they were appending."""
    for writer in writers:
        if writer.descriptor.inode in inodes:
            _seek(writer, os.SEEK_END, context)


def _seek(writer: Writer, whence: int, context: CheckpointContext) -> None:
    scratch_dir, slot_pid = Path(os.fsdecode(context.scratch_dir)), context.slot_pid
    if not offsets.seek(writer.descriptor, whence) and not (
        slot_pid and offsets.request_seek(writer.descriptor, whence, scratch_dir, slot_pid)
    ):
        raise errors.Rejected(
            f"another process (pid {writer.descriptor.pid}) writes to {writer.name} without appending, "
            "and on this node it would overwrite what a checkpoint restores",
            "append to that file, as with >> or tee -a",
        )


def _iter_others(root: Path) -> Iterator[Writer]:
    prefix = f"{root}/"
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):  # just closed
            if not (path := os.readlink(link)).startswith(prefix):
                continue
            _, _, pid, _, fd = link.split("/")
            fields = dict(re.findall(r"(\w+):\s*(\d+)", Path(f"/proc/{pid}/fdinfo/{fd}").read_text()))
            offset, flags, status = int(fields["pos"]), int(fields["flags"], 8), os.stat(link)
            is_lock_file = flags & os.O_RDWR and not offset
            if int(pid) != os.getpid() and _is_sequential(flags, offset, status.st_size) and not is_lock_file:
                descriptor = offsets.Descriptor(int(pid), int(fd), status.st_ino)
                yield Writer(descriptor, offset, path.removeprefix(prefix))


def _is_sequential(flags: int, offset: int, size_bytes: int) -> bool:
    """Return whether a descriptor adds to its file without ``O_APPEND``. One that also reads must be at the end."""
    access = flags & os.O_ACCMODE
    return not flags & os.O_APPEND and (
        access == os.O_WRONLY or (access == os.O_RDWR and offset == size_bytes)
    )
