"""Moves outputs that could not be stored out of ``work/``. raftd expires them (``raftd.executor.kept_outputs``)."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from raftd.base.paths import is_symlink
from raftd.tasks.failure import AttemptFailed
from raftd.tasks.files import TaskFiles, archive_entries, find_outputs


def keep_outputs(files: TaskFiles, patterns: Sequence[str], workdir: Path, destination: Path) -> None:
    """Delete everything but the declared outputs from a working directory, and move it. Raises ``OSError``.

    One rename needs no free space, preserves relative symlinks, and never moves a file that is outside the directory.
    """
    with suppress(OSError, AttemptFailed, RecursionError):  # if they cannot be listed, keep everything
        _prune(workdir.resolve(), find_outputs(patterns, workdir, files._baseline))
    workdir.chmod(0o700)
    os.utime(workdir)  # the start of the retention period
    destination.parent.mkdir(0o700, exist_ok=True)
    shutil.move(workdir, destination)


def _prune(workdir: Path, outputs: Mapping[str, Path]) -> None:
    """Delete the files and directories that no output consists of. Symlinks stay, since they may lead to one."""
    needed = {
        entry.resolve() for name, path in outputs.items() for entry in archive_entries(path, name).values()
    }
    for parent, directories, names in os.walk(workdir, topdown=False):
        for remove, entries in ((os.unlink, names), (os.rmdir, directories)):
            for path in (Path(parent, name) for name in entries):
                if path not in needed and not is_symlink(path):
                    with suppress(OSError):  # a directory that contains an output, or a read-only one
                        remove(path)
