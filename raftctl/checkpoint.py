"""Checkpoints: a long task saves its state in the cluster, and its next attempt continues from there.

Example::

    from raftctl import checkpoint

    def simulate(steps):
        step, total = checkpoint.restore((0, 0.0))
        while step < steps:
            step, total = step + 1, total + compute(step)
            checkpoint.save((step, total))
        return total

A task has one checkpoint: either an object or files. It restores once at its start, and saves whenever its state is
consistent. Each save also includes the task's output files and a program's stdout, which a restore rewinds.
Threads, signal handlers and child processes may save too, except one that was forked with an open client.
During an outage, all functions wait. Outside a task, they only warn. An executor's initializer cannot use them.
The process of a call that has used them is replaced afterwards, so that its threads cannot save for the next call.
"""

from __future__ import annotations

import os
import warnings
from typing import Any

# Not lazy: a signal handler could interrupt the import, and then need the same modules.
from raftctl.client.checkpoints.attempt import AttemptCheckpoint
from raftctl.client.checkpoints.outside_task import OUTSIDE_TASK, is_in_task

__all__ = ["restore", "restore_files", "save", "save_files"]


def restore(default: Any = None) -> Any:
    """Return the object that this task saved last, or `default` if it has no checkpoint.

    Raises:
        Rejected: this attempt has already restored or saved, in any of its processes; the checkpoint holds files, or
            cannot be unpickled; or the call shares its task with others, as in a chunk of a ``map``.
        DataLost: the checkpoint is lost. ``raftctl retry --fresh`` starts the task over.
    """
    if not _check_in_task():
        return default
    loaded = AttemptCheckpoint(is_object=True).restore()
    return loaded[0] if loaded else default


def save(state: object) -> None:
    """Replace this task's checkpoint with an object, and return once a majority of the members has it.

    It first flushes stdout and this process's open files.

    Args:
        state: anything that the standard `pickle` module accepts. No other thread may change it meanwhile.

    Raises:
        Rejected: this attempt has not restored the existing checkpoint, or has restored files; or a save that began
            later has finished first.
        Unavailable: disks have been full for 90 s. The previous checkpoint stays.
        RaftdError: another attempt has replaced this one.
    """
    if _check_in_task():
        AttemptCheckpoint(is_object=True).save(state)


def restore_files() -> bool:
    """Write the files that this task saved last to its private directory. Return whether it has a checkpoint.

    They overwrite input files of the same names, except those that a retry has replaced since. Other files in a saved
    directory are deleted.

    Raises:
        Rejected: the task has no private directory, the checkpoint holds an object, or one of its files is also in a
            directory that a retry has replaced. See also `restore`.
        DataLost: see `restore`.
    """
    return _check_in_task() and bool(AttemptCheckpoint(is_object=False).restore())


def save_files(*paths: str | os.PathLike[str]) -> None:
    """Replace this task's checkpoint with files, and return once a majority of the members has it.

    A relative symlink stays a link if its target is saved too. Any other link to a file is saved as that file.

    Args:
        paths: files and directories inside the task's private directory. They are restored to the same place in it.

    Raises:
        InvalidRequest: there is no file; or a path is the private directory itself, is outside it, or is a special file
            or any other link to a directory.
        Rejected: one of these files changed meanwhile, or the task has no private directory. See also `save`.
        OSError: a path is missing or unreadable.
    """
    if _check_in_task():
        AttemptCheckpoint(is_object=False).save(paths=paths)


def _check_in_task() -> bool:
    """Return whether this process belongs to a task, and warn if not."""
    if not is_in_task():
        warnings.warn(OUTSIDE_TASK, stacklevel=3)
    return is_in_task()
